//! Every public path of a release must keep compiling. Building these modules is the test.

#![allow(unused_imports, reason = "importing is the test")]

mod release_0_1_0;
mod release_0_2_0;
mod release_0_3_0;
mod shapes;
