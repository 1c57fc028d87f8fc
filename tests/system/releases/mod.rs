//! Holds the two promises: the nodes and commands of the last release work with this build, and the
//! files of every release open.

mod live;
mod program;
mod stored;
mod worker;
