//go:build pkcs11 && linux

package integration_test

import "testing"

// The same demo with SoftHSM2 tokens, which cannot restore Ed25519 keys.
func TestDemoWithTokens(t *testing.T) { runDemo(t, 28, "--device", "pkcs11") }
