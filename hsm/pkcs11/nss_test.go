//go:build pkcs11 && linux

package pkcs11_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// newNSS makes a database for the real soft token of NSS, and returns the options that open it.
func newNSS(t *testing.T) pkcs11.Options {
	t.Helper()
	needs(t, "certutil")
	dir, err := os.MkdirTemp("/dev/shm", "nss") // on a disk, SQLite waits for each change
	if err != nil {
		dir = t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	const rounds = "NSS_MAX_MP_PBE_ITERATION_COUNT" // of the key derivation for each stored attribute
	t.Setenv(rounds, "1")
	module, pinFile := filepath.Join(dir, "nss.so"), filepath.Join(dir, "pin")
	must(t, os.Symlink(built(t, "nss"), module))
	must(t, os.WriteFile(pinFile, []byte(pin), 0o600))
	run(t, "certutil", "-N", "-d", "sql:"+dir, "-f", pinFile)
	return pkcs11.Options{
		Module: module, Token: "NSS Certificate DB", Initialised: true, Environment: []string{rounds}, Slots: 200,
	}
}

// The soft token of NSS passes the conformance suite, and exchanges keys with SoftHSM2.
func TestConformanceOfNSS(t *testing.T) {
	needs(t, "certutil", "softhsm2-util")
	slow := func(k hsm.KeyType) bool { return k == hsm.RSA3072 || k == hsm.RSA4096 }
	hsmtest.Run(t, hsmtest.Suite{
		Single: true, // every database has the same serial
		NoSO:   true, NeverBlocks: true, Plain: true, Peer: softHSMFixture,
		Types: slices.DeleteFunc(hsm.KeyTypes(), slow),
		Open:  func(t *testing.T) hsmtest.Fixture { return fixture(t, newNSS(t)) },
	})
}
