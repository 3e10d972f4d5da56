//! libFuzzer over the codec of MQTT.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| multibeam_fuzz::mqtt(bytes));
