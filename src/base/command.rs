//! Runs other programs to completion, with a timeout and a limit on their output.
//!
//! A program is killed when its timeout ends or its future is dropped. Nothing waits for its exit, because a process
//! that is blocked on a hung disk cannot exit. Errors omit the arguments, which may hold secrets.

use std::ffi::OsStr;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::ChildStdin;

/// Maximum size of each output stream. The largest output is the rule set of a node with many Services.
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
const MAX_MESSAGE_BYTES: usize = 1000;

/// The reason why a program gave no result.
#[derive(Debug, thiserror::Error)]
#[error("{program} {kind}")]
pub struct Error {
    /// The program's name or path.
    pub program: String,
    /// What happened.
    pub kind: ErrorKind,
}

/// The ways in which a program fails.
#[derive(Debug, thiserror::Error)]
pub enum ErrorKind {
    /// It could not be started, or its output could not be read or exceeded 64 MiB.
    #[error("cannot be run: {0}")]
    Io(io::Error),
    /// It was killed after this time.
    #[error("timed out after {0:?}")]
    Timeout(Duration),
    /// It did not exit with status 0. The text is [`Output::message`].
    #[error("failed: {0}")]
    Failed(String),
}

impl Error {
    /// Returns whether the program is not installed.
    pub fn is_not_found(&self) -> bool {
        matches!(&self.kind, ErrorKind::Io(error) if error.kind() == io::ErrorKind::NotFound)
    }
}

/// The result of a program that has exited. Invalid UTF-8 is replaced.
#[derive(Debug)]
pub struct Output {
    /// The exit code or signal.
    pub status: ExitStatus,
    /// The standard output.
    pub stdout: String,
    /// The standard error output.
    pub stderr: String,
}

impl Output {
    /// Returns the first 1000 bytes of the error output on one line, or the exit status if there is no error output.
    pub fn message(&self) -> String {
        let text = self.stderr.trim();
        if text.is_empty() {
            return self.status.to_string();
        }
        problem::truncate(text.to_owned(), MAX_MESSAGE_BYTES).replace('\n', " ")
    }
}

/// A program to run, in the C locale so that its output can be parsed.
#[must_use]
pub struct Command {
    process: tokio::process::Command,
    timeout: Duration,
    input: Vec<u8>,
}

impl Command {
    /// Prepares to run `program` for at most `timeout`.
    pub fn new(program: impl AsRef<OsStr>, timeout: Duration) -> Self {
        let mut process = tokio::process::Command::new(program);
        process.env("LC_ALL", "C").kill_on_drop(true);
        process.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Self { process, timeout, input: Vec::new() }
    }

    /// Appends an argument.
    pub fn arg(self, argument: impl AsRef<OsStr>) -> Self {
        self.args([argument])
    }

    /// Appends arguments.
    pub fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.process.args(arguments);
        self
    }

    /// Sets the standard input, which is otherwise empty.
    pub fn input(mut self, input: impl Into<Vec<u8>>) -> Self {
        self.process.stdin(Stdio::piped());
        self.input = input.into();
        self
    }

    /// Changes other properties of the process, such as its environment.
    pub fn configure(mut self, change: impl FnOnce(&mut tokio::process::Command)) -> Self {
        change(&mut self.process);
        self
    }

    /// Runs the program and returns its standard output.
    ///
    /// # Errors
    /// Fails if the program cannot be run, times out or does not exit with status 0.
    pub async fn run(self) -> Result<String, Error> {
        let program = self.program();
        let output = self.output().await?;
        if !output.status.success() {
            return Err(Error { program, kind: ErrorKind::Failed(output.message()) });
        }
        Ok(output.stdout)
    }

    /// Runs the program and returns its result, whatever its exit status.
    ///
    /// # Errors
    /// Fails if the program cannot be run or times out.
    pub async fn output(mut self) -> Result<Output, Error> {
        let kind = match tokio::time::timeout(self.timeout, self.communicate()).await {
            Ok(Ok(output)) => return Ok(output),
            Ok(Err(error)) => ErrorKind::Io(error),
            Err(_) => ErrorKind::Timeout(self.timeout),
        };
        Err(Error { program: self.program(), kind })
    }

    /// Like [`Self::run`], for synchronous code.
    ///
    /// # Errors
    /// As for [`Self::run`].
    pub fn run_blocking(self) -> Result<String, Error> {
        block_on(self.program(), self.run())
    }

    /// Like [`Self::output`], for synchronous code.
    ///
    /// # Errors
    /// As for [`Self::output`].
    pub fn output_blocking(self) -> Result<Output, Error> {
        block_on(self.program(), self.output())
    }

    fn program(&self) -> String {
        self.process.as_std().get_program().to_string_lossy().into_owned()
    }

    async fn communicate(&mut self) -> io::Result<Output> {
        let mut child = self.process.spawn()?;
        let input = write_input(child.stdin.take(), &self.input);
        let stdout = read_output(child.stdout.take());
        let stderr = read_output(child.stderr.take());

        let ((), stdout, stderr, status) = tokio::try_join!(input, stdout, stderr, child.wait())?;
        Ok(Output { status, stdout, stderr })
    }
}

async fn write_input(pipe: Option<ChildStdin>, input: &[u8]) -> io::Result<()> {
    let Some(mut pipe) = pipe else { return Ok(()) };
    match pipe.write_all(input).await {
        // The program exited early, and its own message says why.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

async fn read_output(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let Some(pipe) = pipe else { return Ok(String::new()) };
    let mut bytes = Vec::new();
    pipe.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut bytes).await?;
    if bytes.len() as u64 > MAX_OUTPUT_BYTES {
        return Err(io::Error::other(format!("its output exceeds {MAX_OUTPUT_BYTES} bytes")));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Runs `work` on a thread of its own, which works whether or not the caller is inside a runtime.
fn block_on<T: Send>(program: String, work: impl Future<Output = Result<T, Error>> + Send) -> Result<T, Error> {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        io::Result::Ok(runtime.block_on(work))
    };
    let result = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, run)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    result.map_err(|error| Error { program, kind: ErrorKind::Io(error) })?
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn shell(script: &str) -> Command {
        Command::new("sh", TIMEOUT).args(["-c", script])
    }

    #[tokio::test]
    async fn input_and_output_may_exceed_the_size_of_a_pipe() {
        let text = "x".repeat(1 << 20);
        assert_eq!(shell("cat").input(text.clone()).run().await.unwrap(), text);
        assert_eq!(shell("cat").input(text.clone()).run_blocking().unwrap(), text);
    }

    #[test]
    fn an_error_names_the_program_and_the_cause() {
        let message = |command: Command| command.run_blocking().unwrap_err().to_string();
        assert_eq!(message(shell("echo a >&2; echo b >&2; exit 1").input(vec![0; 1 << 20])), "sh failed: a b");
        assert_eq!(message(shell("exit 3")), "sh failed: exit status: 3");
        assert_eq!(message(shell("head -c 65M /dev/zero")), "sh cannot be run: its output exceeds 67108864 bytes");
        assert!(Command::new("/missing", TIMEOUT).run_blocking().unwrap_err().is_not_found());
    }

    #[test]
    fn a_program_is_killed_at_its_timeout() {
        let (mut reader, writer) = io::pipe().unwrap();
        let started = std::time::Instant::now();
        let command = Command::new("sleep", Duration::from_millis(50)).arg("60").configure(|process| {
            process.stdout(writer);
        });
        assert_eq!(command.run_blocking().unwrap_err().to_string(), "sleep timed out after 50ms");

        // The pipe closes when the process exits.
        io::copy(&mut reader, &mut io::sink()).unwrap();
        assert!(started.elapsed() < Duration::from_secs(60));
    }
}
