//! The program with Firestore.

mod credentials;
mod emulator;
