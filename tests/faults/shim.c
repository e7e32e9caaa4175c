/* Injects clock and disk faults into a node by intercepting libc calls.
 *
 * Loaded with LD_PRELOAD. KINFOLD_SHIM names a control file that the test
 * writes and every intercepted call reads:
 *
 *   int64  wall clock offset, in microseconds
 *   int64  what fsync of a database file does: an `enum fsync_mode`
 *   int64  if nonzero, writes to a database file fail with ENOSPC
 *
 * If the file "$KINFOLD_SHIM.undo" exists, the shim logs there what each database
 * write overwrites, so that undo_log.rs can emulate a power loss.
 *
 * The monotonic clock is unaffected, because it never steps on real systems.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum fsync_mode { FSYNC_WORKS, FSYNC_FAILS, FSYNC_HANGS, FSYNC_IS_IGNORED };

struct faults {
    int64_t clock_offset_us;
    int64_t fsync_mode;
    int64_t no_space;
};

/* Followed in the log by the file's path and the overwritten bytes. */
struct undo_record {
    uint64_t sequence; /* of this write, or of the last write that this sync covers */
    uint64_t is_sync;
    uint64_t old_size; /* of the file */
    uint64_t offset;
    uint64_t path_length;
    uint64_t length;
};

static volatile struct faults *faults;
static int undo_log = -1;
/* Held from logging a write until it is done, so that the log has the order of the writes. */
static pthread_mutex_t undo_lock = PTHREAD_MUTEX_INITIALIZER;
static uint64_t last_write;

__attribute__((constructor)) static void map_control_file(void) {
    const char *path = getenv("KINFOLD_SHIM");
    int fd = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *mapping = mmap(NULL, sizeof(struct faults), PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
    if (mapping != MAP_FAILED) faults = mapping;

    char undo_path[PATH_MAX];
    snprintf(undo_path, sizeof undo_path, "%s.undo", path);
    undo_log = open(undo_path, O_WRONLY | O_APPEND | O_CLOEXEC);
}

/* Finds the path of a file. Matches only databases and their WALs, so that the node can still log. */
static int is_database(int fd, char path[PATH_MAX]) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, PATH_MAX - 1);
    if (length < 0) return 0;
    path[length] = 0;
    const char *name = strrchr(path, '/');
    return name && strncmp(name, "/items-", 7) == 0;
}

static void append_record(struct undo_record record, const char *path, void *bytes) {
    record.path_length = strlen(path);
    struct iovec parts[] = {
        {&record, sizeof record}, {(void *)path, record.path_length}, {bytes, record.length}};
    ssize_t size = sizeof record + record.path_length + record.length;
    if (writev(undo_log, parts, 3) != size) abort();
}

/* Logs up to `count` bytes that are about to change. If it returns true, it holds `undo_lock`. */
static int begin_write(int fd, off64_t offset, size_t count) {
    char path[PATH_MAX];
    /* SQLite never syncs the WAL index, and rebuilds it after a crash. */
    if (undo_log < 0 || !is_database(fd, path) || strstr(path, ".db-shm")) return 0;
    pthread_mutex_lock(&undo_lock);
    struct stat file;
    if (fstat(fd, &file) != 0) abort();
    size_t length = file.st_size > offset ? file.st_size - offset : 0;
    if (length > count) length = count;
    void *bytes = malloc(length);
    if (pread(fd, bytes, length, offset) != (ssize_t)length) abort();
    struct undo_record record = {
        .sequence = ++last_write, .old_size = file.st_size, .offset = offset, .length = length};
    append_record(record, path, bytes);
    free(bytes);
    return 1;
}

static ssize_t end_write(int is_logged, ssize_t result) {
    if (is_logged) pthread_mutex_unlock(&undo_lock);
    return result;
}

static uint64_t last_completed_write(void) {
    pthread_mutex_lock(&undo_lock);
    uint64_t sequence = last_write;
    pthread_mutex_unlock(&undo_lock);
    return sequence;
}

static void log_sync(const char *path, uint64_t sequence) {
    if (undo_log < 0) return;
    pthread_mutex_lock(&undo_lock);
    append_record((struct undo_record){.sequence = sequence, .is_sync = 1}, path, NULL);
    pthread_mutex_unlock(&undo_lock);
}

#define REAL(name) \
    static __typeof__(name) *real; \
    if (!real) real = (__typeof__(name) *)dlsym(RTLD_NEXT, #name)

static int no_space(int fd) {
    char path[PATH_MAX];
    if (!faults || !faults->no_space || !is_database(fd, path)) return 0;
    errno = ENOSPC;
    return 1;
}

static int sync_file(int fd, int (*real)(int)) {
    char path[PATH_MAX];
    if (!faults || !is_database(fd, path)) return real(fd);
    /* An fsync need not cover the writes that other threads make while it runs. */
    uint64_t sequence = last_completed_write();
    int64_t mode;
    while ((mode = faults->fsync_mode) == FSYNC_HANGS) usleep(10000);
    if (mode == FSYNC_IS_IGNORED) return 0;
    if (mode == FSYNC_FAILS) {
        errno = EIO;
        return -1;
    }
    int result = real(fd);
    if (result == 0) log_sync(path, sequence);
    return result;
}

int fsync(int fd) {
    REAL(fsync);
    return sync_file(fd, real);
}

int fdatasync(int fd) {
    REAL(fdatasync);
    return sync_file(fd, real);
}

ssize_t write(int fd, const void *bytes, size_t count) {
    REAL(write);
    return no_space(fd) ? -1 : real(fd, bytes, count);
}

ssize_t pwrite(int fd, const void *bytes, size_t count, off_t offset) {
    REAL(pwrite);
    if (no_space(fd)) return -1;
    int is_logged = begin_write(fd, offset, count);
    return end_write(is_logged, real(fd, bytes, count, offset));
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
    REAL(pwrite64);
    if (no_space(fd)) return -1;
    int is_logged = begin_write(fd, offset, count);
    return end_write(is_logged, real(fd, bytes, count, offset));
}

int ftruncate64(int fd, off64_t size) {
    REAL(ftruncate64);
    int is_logged = begin_write(fd, size, SIZE_MAX);
    return end_write(is_logged, real(fd, size));
}

/* The writes to a deleted file must not be reverted in a new file of the same name. */
int unlink(const char *path) {
    REAL(unlink);
    log_sync(path, last_completed_write());
    return real(path);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    REAL(clock_gettime);
    int result = real(clock, time);
    if (result == 0 && faults && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        int64_t nanoseconds = time->tv_nsec + faults->clock_offset_us % 1000000 * 1000;
        time->tv_sec += faults->clock_offset_us / 1000000;
        if (nanoseconds < 0) {
            nanoseconds += 1000000000;
            time->tv_sec -= 1;
        } else if (nanoseconds >= 1000000000) {
            nanoseconds -= 1000000000;
            time->tv_sec += 1;
        }
        time->tv_nsec = nanoseconds;
    }
    return result;
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    struct timespec now;
    (void)zone;
    int result = clock_gettime(CLOCK_REALTIME, &now);
    if (result == 0) {
        time->tv_sec = now.tv_sec;
        time->tv_usec = now.tv_nsec / 1000;
    }
    return result;
}
