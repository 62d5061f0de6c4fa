package keybackup

import (
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// importRenamedKey imports versions of a key under the name in [Options.As]. It skips the versions that
// the cluster has under the original name: a second copy of a symmetric key would not be subject to
// the original's rule, nor be destroyed with it.
func (im *importer) importRenamedKey(ctx context.Context, key *fsm.Key, versions []*fsm.Version) error {
	original, err := im.lookUpKey(ctx, key.Name)
	if err != nil {
		return err
	}
	missing := slices.DeleteFunc(slices.Clone(versions), func(v *fsm.Version) bool {
		_, found := findVersion(original, v)
		return found
	})
	im.report.Here += len(versions) - len(missing) // versions that the cluster already has
	if len(missing) == 0 {
		return nil
	}
	renamed := *key
	renamed.Name = im.options.As
	return im.importKey(ctx, &renamed, missing)
}

// nameInBackup returns the name that an imported key has in the backup.
func (o Options) nameInBackup(name string) string {
	if o.As != "" {
		return o.Names[0]
	}
	return name
}

// checkAs returns an error if As is set and Names does not have exactly one element.
func (o Options) checkAs() error {
	if o.As != "" && len(o.Names) != 1 {
		return errors.New("to import under a new name, specify exactly one key from the backup")
	}
	return nil
}
