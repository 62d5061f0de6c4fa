// This module is for tests only: it has both packages of the name shamir.
module github.com/keycustodian/keycustodian/dkek/vault/shamirtest

go 1.27.0

require (
	github.com/hashicorp/vault v1.21.4
	own.example/vault v0.0.0
	pgregory.net/rapid v1.3.0
)

replace own.example/vault => ..
