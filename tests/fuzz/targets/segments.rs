#![no_main]

kv_fuzz::target!(|input| kv_fuzz::read_tables("segment", input));
