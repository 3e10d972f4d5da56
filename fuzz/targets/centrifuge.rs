//! libFuzzer over the codec for Centrifugo's SDKs.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| multibeam_fuzz::centrifuge(bytes));
