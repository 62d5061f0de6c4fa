package kms

import (
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// version identifies a version of the key. A cluster that was restored from a backup may reuse a number for different
// key material, which cannot decrypt the existing data. The creation time distinguishes such versions.
type version struct {
	Number    uint32    `json:"version"`
	CreatedAt time.Time `json:"created_at"`
}

// isZero reports whether v identifies no version. Version numbers start at 1.
func (v version) isZero() bool { return v.Number == 0 }

// checkUsable returns an error if v is missing from key, has been replaced, or is no longer usable. It accepts
// the zero version.
func (v version) checkUsable(key api.Key) error {
	if v.isZero() {
		return nil
	}
	ref := custodian.Ref(key.Name, v.Number)
	listed, usable := custodian.Version(key, v.Number)
	switch {
	case listed.Number == 0: // key has no such version
		return statusErrorf(failedPrecondition,
			"%s is not known to the node that responded, whose state may be out of date; %s",
			ref, hints.For(cause.KMSVersionLost, v.Number))
	case !listed.CreatedAt.Equal(v.CreatedAt):
		return statusErrorf(failedPrecondition,
			"%s has been replaced by a different key with the same name and version; %s",
			ref, hints.For(cause.KMSVersionLost, v.Number))
	case !usable:
		return statusErrorf(failedPrecondition, "%s is %s: %s", ref, listed.State, hints.For(cause.KMSVersionDisabled))
	}
	return nil
}

// withDecryptHint adds advice for the Kubernetes administrator to a decryption error, if any applies.
func withDecryptHint(err error) error {
	var apiErr *api.Error
	if !errors.As(err, &apiErr) {
		return err
	}
	status := toStatus(err)
	switch apiErr.Code {
	case api.CodeWrongState:
		status.text += "; Kubernetes secrets still need this version: " + hints.For(cause.KMSVersionDisabled)
	case api.CodeNotFound, api.CodeDecryption:
		status.text += "; if the cluster was restored from an older backup, do not restart any kube-apiserver: " +
			"rewrite this secret immediately through one that can still read it"
	}
	return status
}
