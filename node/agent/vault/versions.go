package vault

import (
	"fmt"
	"net/http"
	"strconv"

	"github.com/keycustodian/keycustodian/node/api"
)

// oldestAvailable returns the first version that is not deleted, 0 if that is version 1.
func oldestAvailable(key api.Key) uint32 {
	for _, v := range key.Versions {
		if isAvailable(v) {
			if v.Number == 1 {
				return 0
			}
			return v.Number
		}
	}
	return 0
}

// minDecryption returns what a client has set, or an older version that has been enabled since.
// A version that an operator disables does not raise it: a tool that restores its settings would
// take that for a change to undo.
func minDecryption(key api.Key) uint32 {
	configured := max(1, versionFromLabel(key, labelDecryption))
	for _, v := range key.Versions {
		if v.State == api.VersionEnabled {
			return min(configured, v.Number)
		}
	}
	return configured
}

// explainIfTooOld adds to the refusal of a version that min_decryption_version rules it out, if that is so.
func explainIfTooOld(err error, key api.Key, version uint32) error {
	r := *refusalOf(err)
	if r.status != http.StatusBadRequest || version == 0 || version >= minDecryption(key) {
		return err
	}
	r.text = fmt.Sprintf("version %d is too old: it is less than the key's min_decryption_version, which is %d: %s", version, minDecryption(key), r.text)
	return &r
}

func minEncryption(key api.Key) uint32 { return versionFromLabel(key, labelEncryption) }

// versionFromLabel returns the version that a label names, or 0. Anybody who manages the key can write
// any text there.
func versionFromLabel(key api.Key, label string) uint32 {
	number, err := strconv.ParseUint(key.Labels[label], 10, 32)
	if err != nil {
		return 0
	}
	return min(uint32(number), key.Newest)
}

// checkMinimum refuses to encrypt or sign with a version before min_encryption_version. 0 is the
// newest.
func checkMinimum(key api.Key, version uint32) error {
	if version != 0 && version < minEncryption(key) {
		return invalid("key_version: version %d is less than the key's min_encryption_version, which is %d", version, minEncryption(key))
	}
	return nil
}

// checkMinimum checks a version of the request's key. It looks the key up only if a version is named, and an agent's
// client that may encrypt need not have the right to look.
func (q *request) checkMinimum(version uint32) error {
	if version == 0 {
		return nil
	}
	key, err := q.keyFor(version)
	if err == nil {
		return checkMinimum(key, version)
	}
	if !isDenied(err) {
		return err
	}
	q.warn("key_version was not compared with min_encryption_version: the client lacks the right %q", api.VerbList)
	return nil
}
