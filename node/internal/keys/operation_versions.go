package keys

import (
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Under a key's bare name, a caller can decrypt or verify what any enabled version has produced. The node tries the
// versions from the newest to the oldest. The caller's limits and this node's audit log count that as one operation.
// A member to which an attempt is forwarded audits that attempt.
//
// Only the newest version is used in two cases:
//
//   - PKCS #1 v1.5 decryption, in which a wrong key can yield random bytes instead of an error.
//   - A decryption that needs approvals, because the approvers sign the version.

// searchesVersions reports whether op, if it specifies no version, may be tried with several.
func (op *Operation) searchesVersions() bool {
	return op.Verb == fsm.Verify || (op.Verb == fsm.Decrypt && op.Scheme != hsm.PKCS1v15)
}

// rejectsInput reports whether the version that performed op has found that it did not produce the input.
func (op *Operation) rejectsInput(result OperationResult, err error) bool {
	if op.Verb == fsm.Verify {
		return err == nil && !result.Valid
	}
	// A device may call an RSA ciphertext invalid if it exceeds this version's modulus.
	return op.Verb == fsm.Decrypt && (errors.Is(err, hsm.ErrDecryption) || errors.Is(err, hsm.ErrBadInput))
}

// performWithMatchingVersion performs op. If the caller specifies no version, and the newest does not accept the
// ciphertext or signature, it tries the older ones. It then catches up with the cluster, and starts over if this node
// had missed a rotation. If no version accepts the input, the outcome is that of an unavailable version, or else that
// of the newest.
//
// trace may be nil. cache lets the items of a batch share one authorisation, and is otherwise nil.
func (k *Keys) performWithMatchingVersion(ctx context.Context, caller local.Caller, op Operation, number uint64,
	trace *RouteTrace, cache *batchAuthCache) (OperationResult, error) {
	if number != noVersion {
		return k.authoriseAndRoute(ctx, caller, op, number, trace, cache)
	}
	result, err := k.performWithKnownVersions(ctx, caller, op, trace, cache)
	if op.rejectsInput(result, err) && k.catchUpAndDetectRotation(ctx, op.Key, result.Version) {
		result, err = k.performWithKnownVersions(ctx, caller, op, trace, cache)
	}
	if errors.Is(err, hsm.ErrDecryption) {
		k.recordPendingVersions(caller, &op)
	}
	return result, err
}

// performWithKnownVersions is like [Keys.performWithMatchingVersion], for the versions in this node's state.
func (k *Keys) performWithKnownVersions(ctx context.Context, caller local.Caller, op Operation,
	trace *RouteTrace, cache *batchAuthCache) (OperationResult, error) {
	failure, failureErr := k.authoriseAndRoute(ctx, caller, op, noVersion, trace, cache)
	if !op.searchesVersions() {
		return failure, failureErr
	}
	checkLimits := k.checkAllowedHours // the attempt with the newest version was counted
	if _, notEnabled := errors.AsType[*notEnabledError](failureErr); notEnabled {
		checkLimits = k.checkAndChargeLimits
	} else if !op.rejectsInput(failure, failureErr) && !errors.Is(failureErr, local.ErrNotHere) {
		return failure, failureErr
	}

	for _, number := range slices.Backward(enabledVersionsBefore(k.node.View(), op.Key, failure.Version)) {
		if err := ctx.Err(); err != nil {
			return OperationResult{}, err
		}
		auth, result, err := k.authoriseOrUsePublicKey(ctx, caller, &op, number, checkLimits)
		checkLimits = k.checkAllowedHours
		if err == nil && auth != nil { // without auth, op needed only the public key and is complete
			if auth.rule != nil {
				break
			}
			result, err = k.routeWithStartupRetry(ctx, caller, auth, op, result)
		}
		if errors.Is(err, local.ErrNotHere) {
			failure, failureErr = result, err // no device has this version, so the input may well be intact
		} else if !op.rejectsInput(result, err) {
			return result, err
		}
	}
	return failure, failureErr
}

// recordPendingVersions records a refusal for each version of op's key that is pending deletion. Any of them may have
// produced a ciphertext that no enabled version decrypts, and the status must warn before it is destroyed.
func (k *Keys) recordPendingVersions(caller local.Caller, op *Operation) {
	view := k.node.View()
	key, ok := view.Key(op.Key)
	if !ok {
		return
	}
	for version := range view.Versions(key.ID) {
		if version.State == fsm.Pending {
			k.LastUses.RecordRefusal(caller, op.Verb, key.Name, version)
		}
	}
}

// enabledVersionsBefore returns the numbers of the named key's enabled versions below end, in ascending order.
func enabledVersionsBefore(view *fsm.View, name string, end uint64) (numbers []uint64) {
	key, ok := view.Key(name)
	if !ok {
		return nil
	}
	for version := range view.Versions(key.ID) {
		if version.State == fsm.Enabled && version.N < end {
			numbers = append(numbers, version.N)
		}
	}
	return numbers
}

// catchUpAndDetectRotation catches up with the latest state, and reports whether the named key has a version newer
// than the given one. It returns false if version is 0 or no quorum confirms the state.
func (k *Keys) catchUpAndDetectRotation(ctx context.Context, name string, version uint64) bool {
	if !k.node.HasQuorum() {
		return false
	}
	view, err := k.node.BatchedLatestView(ctx)
	if err != nil {
		return false
	}
	key, ok := view.Key(name)
	return ok && version != 0 && key.Newest > version
}
