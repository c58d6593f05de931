/// Calls `end` when this thread ends. Each test runs on a thread of its own, so that is the end of the test.
pub fn with_this_thread(end: impl FnOnce() + 'static) {
    struct Ends(Vec<Box<dyn FnOnce()>>);
    impl Drop for Ends {
        fn drop(&mut self) {
            self.0.drain(..).for_each(|end| end());
        }
    }
    thread_local!(static ENDS: RefCell<Ends> = const { RefCell::new(Ends(Vec::new())) });
    ENDS.with_borrow_mut(|ends| ends.0.push(Box::new(end)));
}
