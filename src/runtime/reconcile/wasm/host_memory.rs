//! Finds out how much memory this process may use.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use kinfold_base::simulated;

/// Returns the machine's memory, or the limit of this process's cgroup if that is lower. Returns
/// `usize::MAX` if neither is known, as on macOS.
pub(super) fn host_memory_bytes() -> usize {
    static BYTES: LazyLock<usize> = LazyLock::new(|| read_limit(Path::new("/")));
    if simulated::is_active() { usize::MAX } else { *BYTES }
}

fn read_limit(root: &Path) -> usize {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let total_kib = read(Path::new("proc/meminfo")).lines().find_map(|line| {
        line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<usize>().ok()
    });
    let mut limit = total_kib.map_or(usize::MAX, |kib| kib.saturating_mul(1024));
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        // The limits of all ancestors apply. In a container, only the root may be visible.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let text = read(&Path::new(mount).join(group).join(file));
            limit = limit.min(text.trim().parse().unwrap_or(usize::MAX));
        }
    }
    limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_applies() {
        let root = tempfile::tempdir().expect("a directory");
        assert_eq!(read_limit(root.path()), usize::MAX);
        for (path, text, expected) in [
            ("proc/meminfo", "MemTotal:   8 kB\nMemFree:   1 kB\n", 8192),
            ("proc/self/cgroup", "4:memory:/docker/a\n0::/pods/a\n", 8192),
            ("sys/fs/cgroup/pods/a/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/pods/memory.max", "4000\n", 4000),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "2000\n", 2000),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, text).expect("written");
            assert_eq!(read_limit(root.path()), expected);
        }
    }
}
