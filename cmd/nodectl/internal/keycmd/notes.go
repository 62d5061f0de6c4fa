package keycmd

import (
	"strconv"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// printRotateNotes prints a note if a rotation has made a disabled key usable again, or has left the key's newest
// version without a certificate.
func printRotateNotes(a *cli.App, key api.Key) {
	previousStates := map[string]bool{} // the set of states of all versions but the newest
	for _, v := range key.Versions {
		previousStates[v.State] = previousStates[v.State] || v.Number < key.Newest
	}
	if previousStates[api.VersionDisabled] && !previousStates[api.VersionEnabled] {
		a.Infof("note: %s had no enabled version, and can now be used with version %d; "+
			"to disable it again, run nodectl key disable %[1]s", key.Name, key.Newest)
	}
	warnIfCertificateMissing(a, key)
}

func warnIfCertificateMissing(a *cli.App, key api.Key) {
	if warning := hints.MissingCertificate(key); warning != "" {
		a.Infof("warning: %s", warning)
	}
}

// printEnableNotes lists the versions that are enabled although a client of Vault's Transit API has excluded them
// with min_decryption_version. That setting disables all lower versions and is stored in a label of the key, but
// "nodectl key enable" can enable them again.
func printEnableNotes(a *cli.App, key api.Key) {
	minimum, err := strconv.ParseUint(key.Labels[keylabel.VaultDecryption], 10, 32)
	if err != nil {
		return // no minimum is set
	}
	var below []uint32
	for _, v := range key.Versions {
		if v.State == api.VersionEnabled && v.Number < min(uint32(minimum), key.Newest) {
			below = append(below, v.Number)
		}
	}
	if below != nil {
		a.Infof("note: the versions %v are enabled, although min_decryption_version was set to %d through Vault's "+
			"Transit API; to disable them, set it again, or run nodectl key disable %s@VERSION for each",
			below, minimum, key.Name)
	}
}
