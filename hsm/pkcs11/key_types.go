//go:build pkcs11

package pkcs11

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// This file decides, in the parent process, when a key type is tested (see trial_keys.go) and which types a Device
// offers. A token's mechanisms only name the candidates. Each is tested at the first of these moments that applies:
//
//   - An uncommon type is tested when the token is opened, so that it can be listed without the PIN. Without a login,
//     a failure proves nothing, and the test is repeated.
//   - Any type is tested at the first login, unless the test is slow. [Options.DeferTests] skips these two moments.
//   - Any offered type that has not passed is tested before a key is generated.
//
// Every failure prevents new keys. Few failures also withdraw the type, because an empty token, such as a
// replacement, may be the only device that can load a cluster's existing keys.

// typeStatus is what the tests have shown about a key type.
type typeStatus int

const (
	typeUntested typeStatus = iota
	typePassed
	typeLoadOnly  // the test failed, but existing keys can be loaded and used
	typeWithdrawn // the test failed, and the device does not offer the type
)

// typeTests records the status of each tested type. It outlasts the helper, so a reconnection repeats no test.
type typeTests struct {
	running *semaphore.Weighted // held during a slow test, so that concurrent generations share one

	mu       sync.Mutex
	statuses map[hsm.KeyType]typeStatus
}

func newTypeTests() *typeTests {
	return &typeTests{running: semaphore.NewWeighted(1), statuses: map[hsm.KeyType]typeStatus{}}
}

func (tt *typeTests) status(t hsm.KeyType) typeStatus {
	tt.mu.Lock()
	defer tt.mu.Unlock()
	return tt.statuses[t]
}

// recordTest sets the status of t from the result of its test.
func (d *Device) recordTest(t hsm.KeyType, result typeResult) {
	tt := d.tests
	tt.mu.Lock()
	defer tt.mu.Unlock()
	switch {
	case result.Failure == "":
		tt.statuses[t] = typePassed
	case result.Held, tt.statuses[t] == typeLoadOnly: // the token may since have been erased, to be filled again
		tt.statuses[t] = typeLoadOnly
	case result.Step == enrol.Unwrapping:
		tt.statuses[t] = typeWithdrawn
	case result.Step == enrol.Using, d.offersUntested(t):
		tt.statuses[t] = typeLoadOnly
	default: // nothing shows that the token has this uncommon type
		tt.statuses[t] = typeWithdrawn
	}
}

// isUncommon reports whether tokens often list a mechanism for t without supporting it. A mechanism lists key sizes
// but no curves, and SoftHSM 2.6 generates Ed25519 keys but cannot wrap them.
func isUncommon(t hsm.KeyType) bool { return keytype.ByName(t).Generic || t == hsm.Ed25519 }

// isCandidate reports whether the token has the mechanisms for t, and this process may use the type.
func (d *Device) isCandidate(t hsm.KeyType) bool {
	return d.summary.Capabilities.Supports(t) && !isDisabled(t)
}

// defersTest reports whether t is tested only before a key is generated.
func (d *Device) defersTest(t hsm.KeyType) bool { return d.options.DeferTests || d.hasSlowTest(t) }

// hasSlowTest reports whether the test of t would delay a node's start. Generating an RSA key can take minutes, and
// a YubiHSM writes every test key to its flash memory.
func (d *Device) hasSlowTest(t hsm.KeyType) bool {
	return t.Family() == hsm.FamilyRSA || slices.Contains(d.summary.Capabilities.BlobKinds, hsm.BlobYubiHSM)
}

// testedAs returns the type whose test counts for t. RSA-2048 stands for all sizes, which have the same operations
// and encoding.
func (d *Device) testedAs(t hsm.KeyType) hsm.KeyType {
	if t.Family() == hsm.FamilyRSA && d.isCandidate(hsm.RSA2048) {
		return hsm.RSA2048
	}
	return t
}

// offers reports whether t belongs in the device's capabilities.
func (d *Device) offers(t hsm.KeyType) bool {
	if !d.isCandidate(t) {
		return false
	}
	status := d.tests.status(d.testedAs(t))
	if status == typeUntested {
		return d.offersUntested(t)
	}
	return status != typeWithdrawn
}

// offersUntested reports whether the candidate t is offered before its test.
func (d *Device) offersUntested(t hsm.KeyType) bool {
	enrolled := d.options.Types != nil
	return !isUncommon(t) || enrolled || d.defersTest(t)
}

// checkOffered returns an error if t is a candidate that the device does not offer. The helper refuses other types.
func (d *Device) checkOffered(op string, t hsm.KeyType) error {
	if d.summary.Capabilities.Supports(t) && !d.offers(t) {
		return d.fail(op, hsm.ErrUnsupported, describeMissingType(t, d.Capabilities().Types))
	}
	return nil
}

// testTypeLocked runs the test of a type that is not slow. An error means that the test was inconclusive.
func (d *Device) testTypeLocked(t hsm.KeyType) (result typeResult, err error) {
	parts, err := d.callLocked("test", request{kind: reqTestType, parts: [][]byte{[]byte(t)}})
	if err != nil {
		return result, err
	}
	err = decodeJSON(parts, &result)
	return result, err
}

// testUncommonTypesLocked tests the uncommon types without a login. It fails only if the module hangs.
func (d *Device) testUncommonTypesLocked() error {
	for _, t := range d.summary.Capabilities.Types {
		if !d.isCandidate(t) || d.offers(t) {
			continue
		}
		result, err := d.testTypeLocked(t)
		if errors.Is(err, ErrSilent) {
			return err
		}
		if err == nil && result.Failure == "" {
			d.recordTest(t, result)
		}
	}
	return nil
}

// testRemainingTypesLocked tests the untested types, except the deferred ones. The user must be logged in. If the
// token stops responding, the next call reconnects, and the remaining tests wait for the next Login or Generate.
func (d *Device) testRemainingTypesLocked() {
	for _, t := range d.summary.Capabilities.Types {
		if !d.isCandidate(t) || d.defersTest(t) || d.tests.status(t) != typeUntested {
			continue
		}
		result, err := d.testTypeLocked(t)
		if errors.Is(err, ErrSilent) {
			return
		}
		if err == nil {
			d.recordTest(t, result)
		}
	}
}

// requirePassedTest returns an error if t is a candidate that does not pass its test.
func (d *Device) requirePassedTest(ctx context.Context, t hsm.KeyType) error {
	const op = "generate"
	if err := d.checkOffered(op, t); err != nil {
		return err
	}
	tested := d.testedAs(t)
	if !d.isCandidate(t) || d.tests.status(tested) == typePassed {
		return nil
	}
	if err := d.tests.running.Acquire(ctx, 1); err != nil {
		return err
	}
	defer d.tests.running.Release(1)
	if d.tests.status(tested) == typePassed {
		return nil
	}
	parts, err := d.call(ctx, op, request{kind: reqSlowTest, parts: [][]byte{[]byte(tested)}})
	if err != nil {
		return err
	}
	var result typeResult
	if err := decodeJSON(parts, &result); err != nil {
		return err
	}
	d.recordTest(tested, result)
	if result.Failure != "" {
		return d.fail(op, hsm.ErrUnsupported,
			fmt.Sprintf("the token failed the test of %s keys (%s)", tested, result.Failure))
	}
	return nil
}
