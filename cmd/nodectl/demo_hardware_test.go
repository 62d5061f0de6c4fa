//go:build pkcs11 && linux

package main

import "testing"

// The same demo with emulated cards, through PC/SC. A card makes no Ed25519 keys.
func TestDemoWithCards(t *testing.T) { runDemo(t, 28, "--device", "smartcard-hsm") }

// The same demo with SoftHSM2 tokens, which cannot restore Ed25519 keys.
func TestDemoWithTokens(t *testing.T) { runDemo(t, 28, "--device", "pkcs11") }
