//! The tool's output, which goes to stdout and to the progress file.
//!
//! The fence must hold whatever happens to the terminal, so [`Output::print`] neither blocks nor fails. Stdout and the
//! file each have a thread and a queue. A queue is short, because it grows by a line per subscription or event.

use std::fs::File;
use std::io::{self, Write};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Error, Result};
use tokio::sync::oneshot;
use tokio::time::timeout;

pub struct Output {
    stdout: Writer,
    file: Option<Writer>,
}

impl Output {
    pub fn new() -> Output {
        Output {
            stdout: Writer::spawn(io::stdout()),
            file: None,
        }
    }

    /// Also writes all further lines to `file`.
    pub fn copy_to(&mut self, file: File) {
        self.file = Some(Writer::spawn(file));
    }

    pub fn print(&self, line: &str) {
        self.enqueue(line);
    }

    /// Prints a line, and fails unless stdout accepts it in time.
    pub async fn print_checked(&self, line: &str, time_limit: Duration) -> Result<()> {
        let write_result = timeout(time_limit, self.enqueue(line)).await;
        let write_result = write_result.context("timed out writing to stdout")??;
        write_result.context("failed to write to stdout")
    }

    /// Writes the queued lines and the error. The file closes first, so that a stalled terminal does not keep its lock.
    pub fn close(self, error: Option<&Error>) {
        let message = error.map(|error| format!("error: {error:#}\n")).unwrap_or_default();
        if let Some(file) = self.file {
            file.enqueue(message.clone());
            file.close();
        }
        self.stdout.close();
        let _ = io::stderr().write_all(message.as_bytes());
    }

    /// Returns the result of the write to stdout.
    fn enqueue(&self, line: &str) -> oneshot::Receiver<io::Result<()>> {
        let text = format!("{line}\n");
        if let Some(file) = &self.file {
            file.enqueue(text.clone());
        }
        self.stdout.enqueue(text)
    }
}

type QueuedWrite = (String, oneshot::Sender<io::Result<()>>);

struct Writer {
    queue: mpsc::Sender<QueuedWrite>,
    thread: JoinHandle<()>,
}

impl Writer {
    fn spawn(mut stream: impl Write + Send + 'static) -> Writer {
        let (queue, writes) = mpsc::channel::<QueuedWrite>();
        let thread = thread::spawn(move || {
            for (text, result_sender) in writes {
                let _ = result_sender.send(stream.write_all(text.as_bytes()));
            }
        });
        Writer { queue, thread }
    }

    fn enqueue(&self, text: String) -> oneshot::Receiver<io::Result<()>> {
        let (result_sender, result) = oneshot::channel();
        let _ = self.queue.send((text, result_sender));
        result
    }

    fn close(self) {
        drop(self.queue);
        let _ = self.thread.join();
    }
}
