//go:build pkcs11 && linux

package integration_test

import "testing"

// The same demo with emulated cards, through PC/SC. A card makes no Ed25519 keys.
func TestDemoWithCards(t *testing.T) { runDemo(t, 28, "--device", "smartcard-hsm") }
