//! The options that choose how a mirror is reached.

use clap::Args;
use sdm_mirror::tool::Tool;
use sdm_proto::refusal::Refusal;
use std::ffi::OsString;

#[derive(Args, Debug)]
pub(super) struct ToolArgs {
    /// Use rclone instead of rsync
    #[arg(long)]
    rclone: bool,
    /// Further options for each call of the tool, such as --bwlimit=10M
    #[arg(last = true, value_name = "OPTIONS")]
    options: Vec<OsString>,
}

impl ToolArgs {
    pub fn at(&self, place: &str) -> Result<Tool, Refusal> {
        let tool = Tool { place: place.to_owned(), rclone: self.rclone, options: self.options.clone(), fsync: true };
        tool.check_options()?;
        Ok(tool)
    }
}
