//! What clients get from a member or a proxy: gRPC, HTTP, the v2 API, authentication and TLS.

pub mod auth_attacks;
pub mod auth_consistency;
pub mod auth_matrix;
pub mod client_library;
pub mod gateway;
pub mod history_service;
pub mod locks;
pub mod proxy;
pub mod proxy_cluster;
pub mod single_member;
pub mod tls;
pub mod traces;
pub mod v2;
