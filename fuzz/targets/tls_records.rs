//! libFuzzer over the transports.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| multibeam_fuzz::tls_records(bytes));
