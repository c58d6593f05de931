//! Cleans up after what is never dropped: Rust drops no `static` and no leaked value, and a killed process drops
//! nothing.

use std::cell::RefCell;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Mutex, OnceLock, PoisonError};

/// Removes a folder once this process is gone.
#[expect(
    clippy::zombie_processes,
    reason = "the script ends after this process"
)]
pub fn with_this_process(folder: &Path) {
    // The kernel closes the pipe when this process ends. The script runs in its own process group, so that Ctrl-C
    // does not reach it.
    let script = "cat >/dev/null; rm -rf -- \"$1\"";
    let mut command = Command::new("sh");
    command
        .args(["-c", script, "sh"])
        .arg(folder)
        .process_group(0)
        .current_dir("/");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    std::mem::forget(child.stdin.take());
}

/// Calls `end` when this thread ends. Each test runs on a thread of its own, so that is the end of the test.
pub fn with_this_thread(end: impl FnOnce() + 'static) {
    struct CleanupHooks(Vec<Box<dyn FnOnce()>>);
    impl Drop for CleanupHooks {
        fn drop(&mut self) {
            self.0.drain(..).for_each(|end| end());
        }
    }
    thread_local!(static ENDS: RefCell<CleanupHooks> = const { RefCell::new(CleanupHooks(Vec::new())) });
    ENDS.with_borrow_mut(|ends| ends.0.push(Box::new(end)));
}

/// Starts a process that the kernel kills when the test run ends. The kernel ties that to the thread that started the
/// process, and a test's thread ends with its test. So one thread starts all of them.
pub fn outliving(command: &mut Command) -> Child {
    type Order = (Command, Sender<Child>);
    static STARTER: OnceLock<Mutex<Sender<Order>>> = OnceLock::new();
    let starter = STARTER.get_or_init(|| {
        let (orders, taken) = channel::<Order>();
        std::thread::spawn(move || {
            for (mut command, answer) in taken {
                answer
                    .send(
                        command
                            .spawn()
                            .expect("setpriv (util-linux) starts the process"),
                    )
                    .unwrap();
            }
        });
        Mutex::new(orders)
    });
    let (answer, child) = channel();
    let command = std::mem::replace(command, Command::new("true"));
    starter
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .send((command, answer))
        .unwrap();
    child.recv().unwrap()
}
