// Package fipsmode reports features that cannot work under GODEBUG=fips140=only. In that mode, Go's cryptography
// rejects algorithms that FIPS 140 does not approve, but often in a way that hides the cause: it panics, or the failure
// looks like a wrong passphrase or a damaged file. Call [Check] before using such an algorithm.
//
// Programs outside this module cannot import this package.
package fipsmode

import (
	"crypto"
	"crypto/fips140"
	"errors"
	"fmt"
	"runtime"
)

// ErrForbidden is matched by the errors of [Check].
var ErrForbidden = errors.New("not allowed with GODEBUG=fips140=only")

// Hint is the advice for an error that matches [ErrForbidden].
const Hint = "remove fips140=only from the environment variable GODEBUG, or change it to fips140=on, " +
	"which also permits algorithms that FIPS 140 does not approve"

// Check returns an error if the process runs with GODEBUG=fips140=only. algorithm is the unapproved algorithm that
// feature requires.
func Check(feature, algorithm string) error {
	if fips140.Enforced() {
		return fmt.Errorf("%s requires %s, which is %w", feature, algorithm, ErrForbidden)
	}
	return nil
}

// CheckHash returns an error if using h would panic.
func CheckHash(h crypto.Hash) error {
	if h == crypto.SHA1 || h == crypto.MD5 {
		return Check("the operation", h.String())
	}
	return nil
}

// ExplainPanic converts the result of recover to an error, for code that cannot tell in advance which algorithms a file
// requires. It returns nil if the mode cannot have caused the panic.
func ExplainPanic(recovered any) error {
	if _, isBug := recovered.(runtime.Error); isBug || recovered == nil || !fips140.Enforced() {
		return nil
	}
	return fmt.Errorf("the operation is %w: %v", ErrForbidden, recovered)
}

// CheckNode returns an error if the process cannot run a node.
func CheckNode() error { return Check("a node's encrypted storage", "XChaCha20-Poly1305") }
