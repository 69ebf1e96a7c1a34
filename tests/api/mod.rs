//! What clients get from a member or a proxy: gRPC, HTTP, the v2 API, authentication and TLS.

mod audit;
mod auth_attacks;
mod auth_consistency;
mod auth_matrix;
mod client_library;
mod cluster_key;
mod gateway;
mod history_service;
mod locks;
mod open_routes;
mod proxy;
mod proxy_cluster;
mod single_member;
mod tls;
mod traces;
mod v2;
mod watch_headers;
