//! What becomes of the store's replies.

use super::super::entry::Index;
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::request::{Item, Left, Refusal, Response, Version};
use super::super::storage::StrictReply;
use super::super::transactions::claim;
use super::messages::Talk;
use super::shell::{Job, Served, Shell};
use super::{Groups, Reply, mending};

impl Job {
    /// The group whose items were read for a client.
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

    /// What the reply is without something that is damaged, but for items.
    fn without(&self, why: String) -> Result<StrictReply, String> {
        match self {
            // Whoever lacks these entries gets the items instead.
            Job::Entries { .. } => Ok(StrictReply::Entries(Vec::new())),
            Job::Letters { .. } => Ok(StrictReply::Unreadable(why)),
            _ => Err(why),
        }
    }

    /// Whether it reads items, which other members have as well.
    fn reads_rows(&self) -> bool {
        let is_for_member = matches!(self, Job::Page { .. } | Job::Row { .. });
        is_for_member || self.group().is_some()
    }
}

/// The items that the store read for a client.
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
    /// The store did what it was asked, or could not.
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

    /// Hands a reply to the part that asked for it.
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
            // A member that lets go of its items while they are read would take them for deleted.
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
            // These come as an event of their own.
            Job::Run { .. } | Job::Errand(..) => {}
            Job::Entries { group, from } => self.on_entries(group, from, reply),
            Job::Letters { group, reign } => {
                self.with(group, |group, shell| {
                    group.on_letters(shell, (number, reign), reply);
                });
            }
        }
    }

    /// The store read entries of a log. If it failed, the leader asks again by itself.
    fn on_entries(&mut self, group: Partition, from: Index, reply: Result<StrictReply, String>) {
        if let Ok(StrictReply::Entries(entries)) = reply {
            self.with(group, |group, shell| {
                group.call(shell, |raft, now_ms, deeds| {
                    raft.on_entries(now_ms, from, entries, deeds);
                });
            });
        }
    }

    /// What this was to read is damaged here, and others have it.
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

    /// A client does not mind the item's age, but this member cannot read it: it is asked again as long
    /// as there is hope.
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

    /// The store read something for a client.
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

/// The store read a page for another member.
fn on_page_read(
    shell: &mut Shell,
    (group, to, number): (Partition, NodeId, u64),
    reply: Result<StrictReply, String>,
) {
    match reply {
        Ok(StrictReply::Page(page)) => shell.talk(to, group, Talk::Page { number, page }),
        Ok(_) => {}
        // The other member asks elsewhere after a while.
        Err(error) => shell
            .fault(format!("node {to} cannot copy partition {} from this node: {error}", group.0)),
    }
}
