package kms

import (
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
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
			ref, restoreHint(rotateHint, v.Number))
	case !listed.CreatedAt.Equal(v.CreatedAt):
		return statusErrorf(failedPrecondition,
			"%s has been replaced by a different key with the same name and version; %s",
			ref, restoreHint(rotateHint, v.Number))
	case !usable:
		return statusErrorf(failedPrecondition, "%s is %s: %s", ref, listed.State, disabledHint)
	}
	return nil
}

// These hints and restoreHint explain how to save the Kubernetes secrets that depend on an unusable version.
//
// kube-apiserver encrypts secrets with keys that it derives from seeds, and the plugin encrypts only the seeds. A
// running kube-apiserver caches decrypted seeds for a day, so it can still read its secrets after the version is lost.
// Writing a secret again re-encrypts the secret under the active version.
const (
	rotateHint   = "run nodectl key rotate until there is a version beyond %d"
	disabledHint = "run nodectl key enable (after nodectl key undelete if the version is deleted), " +
		"and do not restart kube-apiserver until then; to stop using a version, " +
		"first run nodectl key rotate and rewrite all Kubernetes secrets"
)

// restoreHint returns the advice for a version that a restore has lost. repair is a format with one %d for version.
func restoreHint(repair string, version uint32) string {
	return "if the cluster was restored from an older backup, do not restart kube-apiserver, " +
		"whose memory has the only copy of its data encryption keys: " +
		fmt.Sprintf(repair, version) + ", and rewrite all Kubernetes secrets immediately"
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
		status.text += "; Kubernetes secrets still need this version: " + disabledHint
	case api.CodeNotFound, api.CodeDecryption:
		status.text += "; if the cluster was restored from an older backup, do not restart any kube-apiserver: " +
			"rewrite this secret immediately through one that can still read it"
	}
	return status
}
