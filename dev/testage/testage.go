// Package testage generates age keys for tests, so that only one line has to call age's deprecated generator. Programs
// outside this module cannot import it.
package testage

import "filippo.io/age"

// GenerateIdentity returns a new X25519 key, which is the type of escrow keys.
func GenerateIdentity() (*age.X25519Identity, error) {
	//lint:ignore SA1019 escrow keys are X25519 keys
	return age.GenerateX25519Identity()
}
