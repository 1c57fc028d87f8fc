//! Holds the promises to the releases: their nodes share a cluster with this build, and their
//! commands and files work with it.

mod live;
mod stored;
