package transit

import (
	"fmt"
	"net/http"
	"strconv"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Vault restricts the usable versions of a key with minimum version numbers, whereas the cluster has a state for each
// version. This file derives Vault's minimums from those states and from the key's labels, which store the configured
// min_decryption_version and min_encryption_version. In a request, version 0 selects the newest version.

// oldestAvailable returns Vault's min_available_version: the oldest version that is not deleted. It returns 0 if that
// is version 1, or if every version is deleted.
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

// minDecryption returns the key's min_decryption_version: the configured value, or the oldest enabled version if that
// is lower. It does not rise above the configured value when an operator disables a version, because a tool such as
// Terraform would treat that as drift and try to undo it.
func minDecryption(key api.Key) uint32 {
	configured := max(1, versionFromLabel(key, labelDecryption))
	for _, v := range key.Versions {
		if v.State == api.VersionEnabled {
			return min(configured, v.Number)
		}
	}
	return configured
}

// explainIfTooOld adds an explanation to an error with status 400 if version is below min_decryption_version.
// Otherwise it returns err unchanged.
func explainIfTooOld(err error, key api.Key, version uint32) error {
	r := *refusalOf(err)
	if r.status != http.StatusBadRequest || version == 0 || version >= minDecryption(key) {
		return err
	}
	r.text = fmt.Sprintf("version %d is too old: it is less than the key's min_decryption_version, which is %d: %s",
		version, minDecryption(key), r.text)
	return &r
}

// minEncryption returns the key's min_encryption_version, or 0 if it has none.
func minEncryption(key api.Key) uint32 { return versionFromLabel(key, labelEncryption) }

// versionFromLabel returns the version number in a label, capped at the newest version, or 0 if the label is missing or
// invalid. Anyone who manages the key can set the label to arbitrary text.
func versionFromLabel(key api.Key, label string) uint32 {
	number, err := strconv.ParseUint(key.Labels[label], 10, 32)
	if err != nil {
		return 0
	}
	return min(uint32(number), key.Newest)
}

// checkMinEncryption returns an error if version is below min_encryption_version. Version 0, the newest, always passes.
func checkMinEncryption(key api.Key, version uint32) error {
	if version != 0 && version < minEncryption(key) {
		return invalid("key_version: version %d is less than the key's min_encryption_version, which is %d: "+
			"omit key_version to use the newest version",
			version, minEncryption(key))
	}
	return nil
}

// checkMinEncryption enforces min_encryption_version. It looks up the request's key only for an explicit version.
// An agent's client may be permitted to encrypt but not to read the key. The check is then skipped with a warning.
func (q *request) checkMinEncryption(version uint32) error {
	if version == 0 {
		return nil
	}
	key, err := q.keyFor(version)
	if isDenied(err) {
		q.warn("key_version was not checked against min_encryption_version, "+
			"because the client does not have the %q permission; %s",
			api.VerbList, hints.For(cause.VerbMissing, api.VerbList))
		return nil
	}
	if err != nil {
		return err
	}
	return checkMinEncryption(key, version)
}
