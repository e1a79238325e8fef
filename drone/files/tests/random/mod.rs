//! Whether saves of a running backend find every change, judged by a full scan. The test process is the
//! backend.
//!
//! `runs` makes random changes. `rules` has one short test for each rule of finding changes, and `audits` has
//! changes that no rule can find. `direct` has direct writes in flight, and `unstopped` captures without a
//! stop. All of them need root, to mount file systems of their own.

mod audits;
mod checked;
mod direct;
mod disk;
mod kernel;
mod program;
mod rules;
mod runs;
mod scan;
mod unstopped;
