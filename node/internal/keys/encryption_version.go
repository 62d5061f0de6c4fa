package keys

import (
	"cmp"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
)

// chooseEncryptionVersion returns the version under which new data is encrypted. wanted is what the caller
// asks for; 0 is the newest version.
//
// After the host was restored from a backup, keys are used by the state from before. The log has the
// older state, which comes into force with the new incarnation. A version that it lacks is lost then,
// with everything that the version has encrypted.
func (k *Keys) chooseEncryptionVersion(view *fsm.View, key *fsm.Key, wanted uint64) (uint64, error) {
	m, err := k.node.Membership()
	if err != nil {
		return 0, err
	}
	state, number := m.State, cmp.Or(wanted, key.Newest)
	inLog := state.Machine.State()
	if !state.LagsBehind(view) || isVersionRetained(inLog, key.ID, number) {
		return number, nil
	}
	other := key.Newest
	for ; other > 0; other-- {
		if version, ok := view.Version(key.ID, other); ok && version.State == fsm.Enabled && isVersionRetained(inLog, key.ID, other) {
			break
		}
	}
	if wanted == 0 && other > 0 {
		return other, nil
	}
	back := k.node.HostRestoredErr()
	if back == nil {
		return number, nil // the log may only not be read yet, and may need this use for that
	}
	instead := "and no other version can be used instead"
	if other > 0 {
		instead = fmt.Sprintf("use %s@%d instead", key.Name, other)
	}
	return 0, fmt.Errorf("node: %s@%d does not encrypt: the host was restored from a backup that lacks or deletes that version, "+
		"and what it encrypts would be lost; %s: %w", key.Name, number, instead, back)
}

// isVersionRetained reports whether a state has a version and will not delete it.
func isVersionRetained(view *fsm.View, key fsm.KeyID, number uint64) bool {
	version, ok := view.Version(key, number)
	return ok && (version.State == fsm.Enabled || version.State == fsm.Disabled)
}
