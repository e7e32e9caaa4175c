//! Dispatches store replies to the code that requested them.

use super::super::entry::Index;
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::request::{Item, Left, Refusal, Response, Version};
use super::super::storage::StrictReply;
use super::super::transactions::claim;
use super::messages::Talk;
use super::shell::{Job, Served, Shell};
use super::{Groups, Reply, mending};

impl Job {
    /// Returns the group if this job reads items for a client, and `None` otherwise.
    fn group(&self) -> Option<Partition> {
        match self {
            Job::Get { served, .. }
            | Job::List { served, .. }
            | Job::Follow { served, .. }
            | Job::Judge { served, .. }
            | Job::Stale(served) => Some(served.request.partition),
            Job::Part { group, .. } => Some(*group),
            _ => None,
        }
    }

    /// Returns the reply to use when a job hits corrupt data other than item rows.
    fn without(&self, why: String) -> Result<StrictReply, String> {
        match self {
            // Treat corrupt log entries as compacted, so that the follower gets a snapshot.
            Job::Entries { .. } => Ok(StrictReply::Entries(Vec::new())),
            Job::Letters { .. } => Ok(StrictReply::Unreadable(why)),
            _ => Err(why),
        }
    }

    /// Returns true if the job reads item rows, which can be repaired from other replicas.
    fn reads_rows(&self) -> bool {
        let is_for_member = matches!(self, Job::Page { .. } | Job::Row { .. });
        is_for_member || self.group().is_some()
    }
}

/// Returns mutable references to all items in a store reply.
fn read(reply: &mut StrictReply) -> Vec<&mut Item> {
    match reply {
        StrictReply::Item { item, .. } => item.iter_mut().collect(),
        StrictReply::Listed(listed) => listed.items.iter_mut().map(|(_, item)| item).collect(),
        StrictReply::Changes(Some(followed)) => {
            let changes = followed.changes.iter_mut();
            let items = changes.filter_map(|changed| match &mut changed.left {
                Left::Item(item) => Some(&mut **item),
                _ => None,
            });
            items.collect()
        }
        _ => Vec::new(),
    }
}

impl Groups {
    /// Handles a store reply: raises item versions in forcibly reconfigured groups, diverts
    /// corruption to row repair, and dispatches the rest.
    pub(super) fn on_stored(&mut self, number: u64, mut reply: Result<StrictReply, String>) {
        let Some(job) = self.shell.jobs.remove(&number) else {
            return;
        };
        if let (Some(group), Ok(reply)) = (job.group(), &mut reply) {
            let least = self.shell.least_version(group);
            if least > Version(0) {
                let items = read(reply).into_iter();
                items.for_each(|item| claim::raise(item, least));
            }
        }
        let reply = match reply {
            Ok(StrictReply::Unreadable(why)) if job.reads_rows() => {
                return self.on_unreadable(number, job, why);
            }
            Ok(StrictReply::Unreadable(why)) => job.without(why),
            reply => reply,
        };
        self.on_job_done(number, job, reply);
    }

    /// Dispatches a store reply to the handler of its job.
    fn on_job_done(&mut self, number: u64, job: Job, reply: Result<StrictReply, String>) {
        match job {
            Job::Get { .. }
            | Job::List { .. }
            | Job::Follow { .. }
            | Job::Judge { .. }
            | Job::Stale(_) => self.on_read(number, job, reply),
            Job::Part { group, transaction, place } => {
                self.with(group, |group, shell| {
                    group.on_part(shell, (transaction, place), reply);
                });
            }
            Job::Kept => self.on_kept(reply),
            Job::Renew(partition) => self.on_renewed(partition, reply),
            Job::Note(letters) => self.on_noted(letters, reply),
            Job::Commit(partition, work) => {
                self.with(partition, |group, shell| {
                    group.on_committed(shell, work, reply);
                });
            }
            Job::Keys(group, step) => {
                self.with(group, |it, shell| it.on_keys(shell, step, reply));
            }
            // The replica was discarded during the read, so the receiver would mistake missing
            // items for deleted ones.
            Job::Page { group, .. } if !self.is_whole(group) => {}
            Job::Page { group, to, number } => {
                on_page_read(&mut self.shell, (group, to, number), reply);
            }
            Job::Row { group, to, .. } => {
                let reply = reply.ok().filter(|_| self.is_whole(group));
                mending::on_row_read(&mut self.shell, group, to, reply);
            }
            Job::Damaged(partition, step) => {
                self.with(partition, |group, shell| {
                    group.on_damaged(shell, step, reply);
                });
            }
            Job::Mended(partition, step) => {
                self.with(partition, |group, shell| group.on_mended(shell, step));
            }
            Job::Join(partition) => self.on_joined(partition, reply.is_ok()),
            Job::Drop { group, reign, table, served } => {
                self.with(group, |group, shell| {
                    group.on_rest(shell, number, (reign, table, served), reply);
                });
            }
            Job::Clean => self.on_cleaned(reply),
            Job::Ends => self.on_ends(reply),
            Job::Scrub(partition) => self.on_scrubbed(partition, reply),
            Job::Audit(partition, number) => self.on_audited((partition, number), reply),
            // These jobs are not store requests and complete through other events.
            Job::Run { .. } | Job::Errand(..) => {}
            Job::Entries { group, from } => self.on_entries(group, from, reply),
            Job::Letters { group, reign } => {
                self.with(group, |group, shell| {
                    group.on_letters(shell, (number, reign), reply);
                });
            }
        }
    }

    /// Passes log entries read from the store to Raft. After a failed read, the leader retries on
    /// its own.
    fn on_entries(&mut self, group: Partition, from: Index, reply: Result<StrictReply, String>) {
        if let Ok(StrictReply::Entries(entries)) = reply {
            self.with(group, |group, shell| {
                group.call(shell, |raft, now_ms, deeds| {
                    raft.on_entries(now_ms, from, entries, deeds);
                });
            });
        }
    }

    /// Starts a row repair after a job has hit locally corrupt data.
    fn on_unreadable(&mut self, number: u64, job: Job, why: String) {
        let (partition, served) = match job {
            Job::Get { served, .. }
            | Job::List { served, .. }
            | Job::Follow { served, .. }
            | Job::Judge { served, .. } => (served.request.partition, served),
            Job::Stale(served) => return self.on_unreadable_copy(&served, why),
            Job::Row { group, key, to } => {
                mending::on_row_read(&mut self.shell, group, to, None);
                return self.on_damage(group, Some(&key));
            }
            Job::Page { group, .. } => return self.on_damage(group, None),
            _ => return,
        };
        self.with(partition, |group, shell| {
            group.overlay.end_read(number);
            group.on_unreadable(shell, served, why);
            group.carry_out(shell);
        });
    }

    fn is_whole(&self, group: Partition) -> bool {
        self.groups.get(&group).is_some_and(|it| it.is_whole())
    }

    /// Handles a stale read of a corrupt row. The sender is asked to retry while a repair is
    /// expected, and gets an error otherwise.
    fn on_unreadable_copy(&mut self, served: &Served, why: String) {
        let (partition, key) = (served.request.partition, &served.request.key);
        self.on_damage(partition, Some(key));
        let group = self.groups.get(&partition);
        let reply = match group.is_some_and(|group| group.awaits(&self.shell, Some(key))) {
            true => Reply::Elsewhere { leader: None, may_be_done: false },
            false => Reply::Told(Response::Refused(Refusal::Storage(why))),
        };
        self.shell.reply(served.asker, reply);
    }

    pub(super) fn on_damage(&mut self, partition: Partition, key: Option<&ItemKey>) {
        self.with(partition, |group, shell| {
            group.on_damage(shell, key);
            group.carry_out(shell);
        });
    }

    /// Dispatches the store's reply for a client request.
    fn on_read(&mut self, number: u64, job: Job, reply: Result<StrictReply, String>) {
        match job {
            Job::Get { reign, round, served } => {
                self.with(served.request.partition, |group, shell| {
                    group.on_got(shell, number, (reign, round, served), reply);
                });
            }
            Job::List { reign, round, served, committed } => {
                self.with(served.request.partition, |group, shell| {
                    let asked = (reign, round, served, committed);
                    group.on_listed(shell, number, asked, reply);
                });
            }
            Job::Follow { reign, served } => {
                self.with(served.request.partition, |group, shell| {
                    group.on_changes(shell, number, (reign, served), reply);
                });
            }
            Job::Judge { reign, served } => {
                self.with(served.request.partition, |group, shell| {
                    group.on_read(shell, number, (reign, served), reply);
                });
            }
            Job::Stale(served) => {
                let response = match reply {
                    Ok(reply) => Response::Item(claim::before(reply.into_item().0)),
                    Err(error) => Response::Refused(Refusal::Storage(error)),
                };
                self.shell.respond(served.asker, response);
            }
            _ => {}
        }
    }
}

/// Sends a page read from the store to the member that requested it.
fn on_page_read(
    shell: &mut Shell,
    (group, to, number): (Partition, NodeId, u64),
    reply: Result<StrictReply, String>,
) {
    match reply {
        Ok(StrictReply::Page(page)) => shell.talk(to, group, Talk::Page { number, page }),
        Ok(_) => {}
        // The requester times out and tries another replica.
        Err(error) => shell
            .fault(format!("node {to} cannot copy partition {} from this node: {error}", group.0)),
    }
}
