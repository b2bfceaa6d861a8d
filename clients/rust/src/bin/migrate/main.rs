//! `danube-raft-migrate` moves the metadata of a running Danube cluster from its embedded store to danube-raft.
//!
//! Everything that can be checked is checked while the brokers still run, because the embedded store may be unable to
//! restart. The destination is written only from the file, and only after the brokers have stopped.
//!
//! A run that is interrupted or loses its terminal before the fence exits, and leaves the brokers writable. After that
//! it continues, because brokers that resume after a long fence delete stored messages.

// These macros panic or block if the terminal is lost.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod backlog;
mod copy;
mod destination;
mod fence;
mod learner;
mod output;
mod progress;
mod replica;
mod subscription;
mod transport;
mod wire;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure, Context as _, Result};
use clap::Parser;
use danube_raft_client::{Client, Consistency};
use futures_util::future::join_all;
use tokio::signal::unix::{signal, Signal, SignalKind};
use tokio::task::spawn_blocking;

use crate::backlog::check_no_backlog;
use crate::copy::MetadataCopy;
use crate::destination::Destination;
use crate::fence::Fence;
use crate::learner::Learner;
use crate::output::Output;
use crate::progress::ProgressFile;
use crate::replica::Replica;
use crate::transport::{is_port_open, CredentialOptions, Credentials};

/// The address of a stopped container may drop connection attempts instead of rejecting them.
const PORT_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Migrate the metadata of a running Danube cluster from its embedded store to danube-raft.
///
/// The tool joins the brokers' Raft group as a learner. If there are reliable subscriptions, it fails
/// unless they report no unread messages and you enter "yes". It makes the metadata read-only, and saves a
/// copy to a file. It then prompts you to stop the brokers, and imports the copy when all have stopped.
/// Do not stop a broker before the prompt. If the file exists, the tool resumes with the import.
/// If you lose the terminal, run the same command again: it follows a run that is still in progress.
///
/// The exit code is 0 if danube-raft holds the verified copy, 2 for invalid arguments, and otherwise 1.
#[derive(Parser)]
#[command(name = "danube-raft-migrate", version, verbatim_doc_comment)]
struct Options {
    /// The admin URLs of the brokers, separated by commas, such as `http://broker1:50051`
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true, value_parser = parse_url)]
    brokers: Vec<String>,
    /// An address of this host that the brokers can connect to. Port 0 selects a free port
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    listen: String,
    /// The danube-raft nodes, as HOST:PORT separated by commas
    #[arg(long, value_parser = parse_endpoints)]
    endpoints: String,
    /// The file for the copy of the metadata
    #[arg(long)]
    file: PathBuf,
    /// The access key for danube-raft [default: `$DANUBE_RAFT_KEY`, `$DANUBE_RAFT_KEY_FILE` or the user's key file]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The timeout of each request, and of the replication to this tool
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// Import an existing file even if it may lack the brokers' last changes
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    credentials: CredentialOptions,
}

fn parse_url(text: &str) -> Result<String> {
    let has_scheme = text.starts_with("http://") || text.starts_with("https://");
    ensure!(has_scheme, "the URL must start with http:// or https://");
    Ok(text.to_owned())
}

fn parse_listen_address(text: &str) -> Result<String> {
    let port = text.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    ensure!(matches!(port, Some(Ok(_))), "expected HOST:PORT");
    let is_wildcard = text
        .parse()
        .is_ok_and(|address: SocketAddr| address.ip().is_unspecified());
    ensure!(!is_wildcard, "the brokers cannot connect to a wildcard address");
    Ok(text.to_owned())
}

fn parse_endpoints(text: &str) -> Result<String> {
    Client::builder(text).key_file("").build()?;
    Ok(text.to_owned())
}

fn main() -> ExitCode {
    let options = Options::parse();
    let mut output = Output::new();
    let result = migrate(&options, &mut output);
    output.close(result.as_ref().err());
    result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

#[tokio::main]
async fn migrate(options: &Options, output: &mut Output) -> Result<()> {
    let time_limit = Duration::from_secs(options.timeout);
    let mut client = Client::builder(&options.endpoints).timeout(time_limit);
    if let Some(path) = &options.key_file {
        client = client.key_file(path);
    }
    let client = client.consistency(Consistency::Linearizable).build()?;
    let destination = Destination { client };

    let progress_file = ProgressFile::new(&options.file, &options.brokers);
    let has_followed = progress_file.follow(output).await?;
    let copy = match MetadataCopy::load(&options.file)? {
        Some(copy) => {
            check_resumable(&copy, options).await?;
            copy
        }
        // A new fence right after a failed fence could make the brokers' registrations expire.
        None if has_followed => {
            bail!("the earlier run saved no copy: keep the brokers running, and run the command again")
        }
        None => {
            output.copy_to(progress_file.create()?);
            export_metadata(options, &destination, time_limit, output).await?
        }
    };

    let file = options.file.display();
    let import_result = destination.import(&copy).await;
    import_result
        .with_context(|| format!("failed to import {file} (keep the file, and run the command again to resume)"))?;
    // A service manager may have restarted a broker during the import.
    check_brokers_stopped(&copy, options).await?;

    output.print(&format!(
        "Imported and verified {} key(s) and {} counter(s). Start the patched brokers.",
        copy.values.len(),
        copy.counters.len()
    ));
    Ok(())
}

/// Copies the metadata to the file, and returns the copy when the brokers have stopped.
async fn export_metadata(
    options: &Options,
    destination: &Destination,
    time_limit: Duration,
    output: &Output,
) -> Result<MetadataCopy> {
    let credentials = Credentials::load(&options.credentials)?;
    MetadataCopy::check_writable(&options.file)?;
    output.print(&format!("Checking the danube-raft nodes at {}.", options.endpoints));
    destination.check_empty().await?;

    let mut learner = Learner::join(&options.brokers, &options.listen, &credentials, time_limit).await?;
    output.print(&format!(
        "Joined the brokers as learner {}. Do not stop them yet.",
        learner.id
    ));

    // This check precedes the fence, because brokers that resume after a long fence delete stored messages.
    let read_state = |replica: &Replica| replica.is_caught_up.then(|| replica.state());
    let (records, counters) = learner.wait_for(time_limit, read_state).await?;
    destination.check_import(&MetadataCopy::new(records, counters)).await?;
    check_no_backlog(&mut learner, time_limit, output).await?;

    let notice = "Making the metadata read-only. If you lose this terminal, run the same command again.";
    output.print_checked(notice, time_limit).await?;
    // Tokio never removes a handler, so these signals cannot end the process from here on.
    let handle = |kind| signal(kind).context("failed to handle a signal");
    drop(handle(SignalKind::hangup())?);
    let interrupts = [handle(SignalKind::interrupt())?, handle(SignalKind::terminate())?];

    let (fence, mut copy) = Fence::raise(&mut learner, &credentials, time_limit, output).await?;
    copy.admin_urls.extend(options.brokers.iter().cloned());
    tokio::select! {
        biased;
        hold_result = hold_fence(fence, &copy, &options.file, output) => hold_result?,
        never = report_interrupts(interrupts, output) => match never {},
    }
    copy.is_final = true;
    save_copy(&copy, &options.file).await?;
    Ok(copy)
}

/// Holds the fence until the brokers have stopped. In the meantime, saves the copy and prompts the operator.
async fn hold_fence(fence: Fence, copy: &MetadataCopy, path: &Path, output: &Output) -> Result<()> {
    let mut save = pin!(save_copy(copy, path));
    let mut hold = pin!(fence.hold(output));
    let hold_result = tokio::select! {
        biased;
        hold_result = &mut hold => {
            save.await?;
            hold_result
        }
        save_result = &mut save => {
            save_result?;
            let file = path.display();
            output.print(&format!("The metadata is read-only, and saved in {file}. Stop all brokers now."));
            hold.await
        }
    };
    hold_result.map_err(|error| anyhow!("{error:#}, so {}", stale_copy_message(path)))
}

async fn report_interrupts([mut interrupt, mut terminate]: [Signal; 2], output: &Output) -> Infallible {
    loop {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        output.print("Ignoring the signal, because brokers that resume after a pause can delete their messages.");
    }
}

async fn save_copy(copy: &MetadataCopy, path: &Path) -> Result<()> {
    let copy = copy.clone();
    let path = path.to_owned();
    spawn_blocking(move || copy.save(&path)).await?
}

/// Fails if the file is not the final copy of these brokers' metadata.
async fn check_resumable(copy: &MetadataCopy, options: &Options) -> Result<()> {
    // A file from a rehearsal would otherwise be imported in place of the metadata of brokers that still run.
    ensure!(
        copy.admin_urls == options.brokers.iter().cloned().collect(),
        "{} was copied from other brokers ({}): choose another --file, or pass those URLs in --brokers",
        options.file.display(),
        Vec::from_iter(copy.admin_urls.clone()).join(",")
    );
    check_brokers_stopped(copy, options).await?;
    ensure!(copy.is_final || options.allow_stale, stale_copy_message(&options.file));
    Ok(())
}

/// Fails if a broker runs the embedded store, and records in the file that the copy is not final.
async fn check_brokers_stopped(copy: &MetadataCopy, options: &Options) -> Result<()> {
    let time_limit = PORT_CHECK_TIMEOUT.min(Duration::from_secs(options.timeout));
    let check_port = async |(id, address): (&u64, &String)| {
        let is_open = is_port_open(address, time_limit).await;
        is_open.then(|| format!("the Raft port of broker {id} accepts connections at {address}"))
    };
    let causes = join_all(copy.brokers.iter().map(check_port)).await;
    let Some(cause) = causes.into_iter().flatten().next() else {
        return Ok(());
    };

    if copy.is_final {
        let mut copy = copy.clone();
        copy.is_final = false;
        save_copy(&copy, &options.file).await?;
    }
    bail!("{cause}, so {}", stale_copy_message(&options.file))
}

fn stale_copy_message(path: &Path) -> String {
    format!(
        "the copy in {} may lack the brokers' last changes. If all brokers still run, move the file away and run the \
         command again. Otherwise keep the file, stop all brokers, and add --allow-stale to import the copy anyway",
        path.display()
    )
}
