//! The cluster itself: its members, tokens, machines, proxies and certificates.

use super::Generator;
use crate::common::{LEASE, proxy, tls};
use crate::recorded_logs::Payload;
use holdfast_core::command::{
    CertificateRequest, Command, FormCluster, FromDrone, Join, MachineCommand, OrderStep, ReplicasCommand,
    SuccessorCommand, TlsCommand,
};
use holdfast_core::limits::{BATCH_ITEMS_MAX, HOUR_MS, WEEK_MS};
use holdfast_core::outcome::Outcome;
use holdfast_core::records::{BackupChange, FailureKind, Outage, ProxyAddresses, RestoreOrigin};
use holdfast_types::machine::{MachineRole, ProgramToken};
use holdfast_types::{AccessGrant, AccessRole};
use std::collections::BTreeSet;

impl Generator {
    pub fn form(&mut self, cluster_id: &str, format_level: u32) {
        self.append(Payload::Membership { ids: vec![1, 2, 3], voters: vec![vec![1, 2, 3]] });
        self.append(Payload::Blank);
        self.run(Command::Tick);
        let form = FormCluster {
            cluster_id: cluster_id.to_owned(),
            token_secret: [7; 32],
            lease: LEASE,
            terminated_keep_ms: 300_000,
            key_events_kept: 64,
            format_level,
            admin_digest: Some("admin".to_owned()),
            max_ttl_ms: (format_level >= 2).then_some(180_000),
        };
        self.run(Command::FormCluster(form.clone()));
        self.run(Command::FormCluster(form));
        self.run(Command::RevokeAccessToken { name: "bootstrap".to_owned() });
        let action_ids = vec![String::new(); BATCH_ITEMS_MAX];
        self.run(Command::Batch(vec![FromDrone::AckActions {
            drone_id: 1,
            session: String::new(),
            action_ids,
        }]));
        self.recent.pop();
        self.settle_cluster();
    }

    fn members(&self) -> Vec<u64> {
        self.view().member_ids().unwrap().members().to_vec()
    }

    pub fn raise(&mut self, level: u32) -> Option<Outcome> {
        self.run(Command::RaiseFormatLevel { level, members: vec![1] });
        self.run(Command::RaiseFormatLevel { level, members: self.members() });
        self.settle_cluster();
        ["d1", "d2", "d3"].map(|name| self.register(name))[0].take()
    }

    /// Ends what would keep the cluster from working for long.
    pub fn settle_cluster(&mut self) {
        if let Some(split) = self.view().checksums().unwrap().split {
            self.run(Command::AcceptChecksum { index: split.index, value: self.pick(&[7, 7, 8, 8, 9]) });
        }
        if self.view().successors().unwrap().superseded_by.is_some() {
            self.run(Command::Successor(SuccessorCommand::Resume));
        }
        for member in self.members() {
            if self.level >= 4 && !self.view().copies().unwrap().voters.directories.contains_key(&member) {
                let command = ReplicasCommand::Directory {
                    member,
                    directory: Some(self.index),
                    voters: vec![self.members()],
                };
                self.run(Command::Copies(Box::new(command)));
            }
        }
        self.own_store();
    }

    fn supersede(&mut self) -> Option<Outcome> {
        let wall_ms = self.wall_ms();
        let outage = Outage { from_wall_ms: wall_ms - 60_000, to_wall_ms: wall_ms, ended_at_ms: self.now_ms };
        self.run(Command::Successor(SuccessorCommand::NoteOutage(outage)));
        let ran_ms = self.pick(&[30_000, 900_000]);
        let successor = RestoreOrigin {
            cluster_id: self.fresh("new"),
            from_cluster_id: "cluster-1".to_owned(),
            index: (wall_ms - ran_ms) * 1_000,
            ran_ms,
        };
        self.run(Command::Successor(SuccessorCommand::Judge { successor, wall_ms }))
    }

    pub fn cluster_step(&mut self) -> Option<Outcome> {
        let controller = 1 + self.below(3);
        self.run(match self.below(28) {
            0 => {
                self.term += 1;
                self.own_term_only = self.chance(30);
                return self.append(Payload::Blank);
            }
            1 => {
                let old = self.members();
                let new = vec![1, 2, self.view().member_ids().unwrap().largest() + 1];
                let ids = BTreeSet::from_iter([old.clone(), new.clone()].concat()).into_iter().collect();
                self.append(Payload::Membership { ids, voters: vec![old, new.clone()] });
                return self.append(Payload::Membership { ids: new.clone(), voters: vec![new] });
            }
            2 if self.chance(30) => {
                Command::ChecksumSplit { index: self.index / 16 * 16, values: vec![(1, 7), (2, 8)] }
            }
            3 => Command::RaiseFormatLevel { level: 1, members: self.members() },
            4 | 5 => Command::Proxies {
                controller,
                proxies: (0..self.below(3)).map(|n| proxy(&format!("x{n}"))).collect(),
            },
            6..=9 => Command::Certificate {
                cluster: "c".to_owned(),
                proxy: self.word(&["x0", "x0", "x1"]),
                request: self.pick(&[
                    CertificateRequest::Lease { id: self.name("lease", 2) },
                    CertificateRequest::SetTxtRecord { txt_value: "txt".to_owned() },
                    CertificateRequest::Release,
                ]),
            },
            10..=12 => {
                let name = self.name("token", 6);
                let connect =
                    AccessGrant { role: AccessRole::Connect, drone: None, namespace: self.maybe(50, &["a"]) };
                Command::CreateAccessToken {
                    digest: if self.chance(80) { name.clone() } else { self.fresh("digest") },
                    name,
                    grant: if self.chance(20) { AccessGrant::ADMIN } else { connect },
                    expires_in_ms: self.chance(50).then_some(60_000),
                    templates: self.since(2, 30).then(|| vec!["t".to_owned()]),
                }
            }
            13 | 14 => Command::RevokeAccessToken { name: self.name("token", 6) },
            15 | 16 => Command::WallClock { wall_ms: self.wall_ms() + self.pick(&[0, 0, 60_000]) },
            17 => Command::RaiseMaxTtl { max_ttl_ms: self.pick(&[180_000, 240_000, 240_000]) },
            18 | 19 => Command::Backup {
                target: self.name("target", 3),
                wall_ms: self.wall_ms(),
                change: self.pick(&[
                    BackupChange::Scheduled,
                    BackupChange::Started,
                    BackupChange::Succeeded { keep_ms: Some(WEEK_MS) },
                    BackupChange::Failed("cause".to_owned()),
                    BackupChange::Forgotten,
                ]),
            },
            20 | 21 => {
                let own = BTreeSet::from([[192, 0, 2, self.below(3) as u8].into()]);
                let proxy = ProxyAddresses {
                    token: self.maybe(50, &["token0"]),
                    machine: own.clone(),
                    ..ProxyAddresses::default()
                };
                Command::Addresses {
                    controller,
                    own,
                    proxies: self.chance(70).then_some(proxy).into_iter().collect(),
                }
            }
            22 => Command::Copies(Box::new(ReplicasCommand::AcceptLoss { member: controller })),
            23 => Command::Copies(Box::new(ReplicasCommand::Directory {
                member: controller,
                directory: None,
                voters: Vec::new(),
            })),
            24 if self.level >= 6 => return self.supersede(),
            _ => Command::Tick,
        })
    }

    pub fn machine_step(&mut self) -> Option<Outcome> {
        let roles = |percent| -> BTreeSet<MachineRole> {
            ["controller", "drone", "proxy"]
                .into_iter()
                .filter(|_| self.chance(percent))
                .map(|it| it.parse().unwrap())
                .collect()
        };
        let name = self.name("join", 3);
        let known = self.any(&self.view().machines().unwrap());
        let digest = known.map_or_else(|| "unknown".to_owned(), |(digest, _)| digest);
        let machine = self.word(&["m1", "m2", "m3", "m4", "m5", "d3"]);
        let command = match self.below(12) {
            0 | 1 => MachineCommand::CreateJoinToken {
                digest: self.fresh("join"),
                name,
                roles: roles(85),
                controllers: self.below(3) as u32,
                expires_in_ms: self.pick(&[60_000, HOUR_MS]),
            },
            2 => MachineCommand::RevokeJoinToken { name },
            3 => MachineCommand::Remove { digest },
            4 => MachineCommand::Retire { digest },
            5 => MachineCommand::RevokeKeyUrls { name: machine },
            6..=8 => {
                let digest = if self.chance(10) { digest } else { self.fresh("m") };
                MachineCommand::Join(Join {
                    join_token: self.any(&self.view().join_tokens().unwrap())?.0,
                    tokens: ProgramToken::ALL
                        .map(|kind| (kind, format!("{digest}-{}", kind.as_str())))
                        .into(),
                    digest,
                    name: machine,
                    address: self.name("192.0.2.", 20),
                    cluster: "c".to_owned(),
                    roles: roles(55),
                })
            }
            _ => return self.cluster_step(),
        };
        self.run(Command::Machine(Box::new(command)))
    }

    pub fn tls_step(&mut self) -> Option<Outcome> {
        let now_ms = self.view().tls_time_ms(self.now_ms).unwrap();
        let directory = self.pick(&["ca", "ca", "ca", "ca", "other"]);
        let name = self.word(&["a.test", "*.test", "h0.test", "h1.test"]);
        let command = match self.below(16) {
            0 | 1 => tls::enable(directory, &["a.test", "b.example"]),
            2 if self.chance(30) => tls::command(TlsCommand::Configure(None)),
            3 => tls::command(TlsCommand::Rename([name].into())),
            4 | 5 => tls::command(TlsCommand::Review),
            6 => {
                let account = tls::account(directory, &self.name("print", 2));
                tls::command(TlsCommand::SetAccount {
                    previous: self.maybe(60, &["print0", "print1"]),
                    account,
                })
            }
            7 => tls::install(&name, now_ms + self.pick(&[60_000, WEEK_MS])),
            8 | 9 => tls::command(TlsCommand::Uninstall { name }),
            10 | 11 => self.key_settings(),
            _ => {
                let name = self.any(&self.view().due_tls_names(self.now_ms, 1, 9).unwrap()).unwrap_or(name);
                let lease = self.index;
                if self.run(tls::lease(&name, lease))? == Outcome::Updated(false) {
                    return None;
                }
                for step in [OrderStep::Begin, OrderStep::Extend, OrderStep::Store(tls::order("key"))] {
                    if self.chance(75) {
                        self.run(tls::step(&name, self.nearly(lease), step));
                    }
                }
                let step = self.pick(&[
                    tls::issued(now_ms, now_ms + 60_000, now_ms + WEEK_MS),
                    tls::issued(now_ms, now_ms + HOUR_MS, now_ms + WEEK_MS),
                    OrderStep::Checked { renew_at_ms: now_ms + 60_000, next_check_ms: now_ms + 30_000 },
                    tls::failed(FailureKind::Unreachable, None),
                    tls::failed(FailureKind::Refused, self.chance(50).then_some(now_ms + 60_000)),
                ]);
                tls::step(&name, lease, step)
            }
        };
        self.run(command)
    }
}
