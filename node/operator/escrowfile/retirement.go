package escrowfile

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// OffsiteAdvice is the first advice after a rekey, and after the retirement of a DKEK.
const OffsiteAdvice = "copy the new backup off site, or check that your backup fetcher has since stored one"

// offsiteWarning applies while [api.Offsite.MayNeedFormerDKEK] is set.
const offsiteWarning = "the off-site backups may still need the old escrow files, " +
	"because no backup under the new DKEK is known to be in each off-site location: " + OffsiteAdvice

// CheckBeforeRetirement returns an error if the caller, who is in the current escrow, cannot decrypt their file of it.
// Once the former DKEK is retired, such files are all that a restore can use. The file is searched for in dir. loadKeys
// returns the caller's escrow keys, and is nil if there are none.
//
// The result is nil unless [safety.MayDelayRetirement] is true.
func CheckBeforeRetirement(
	ctx context.Context, dir string, d api.DKEK, loadKeys func(context.Context) ([]*age.X25519Identity, error),
) error {
	if d.Escrow == nil || !safety.MayDelayRetirement(d) {
		return nil
	}
	if err := VerifyOwnFile(ctx, dir, d, loadKeys); err != nil {
		return fmt.Errorf("cannot retire the former DKEK, because your new escrow file could not be verified: %w", err)
	}
	return nil
}

// VerifyOwnFile decrypts and verifies the caller's share of the escrow d.Escrow, and wipes it. The arguments are as for
// [CheckBeforeRetirement].
func VerifyOwnFile(
	ctx context.Context, dir string, d api.DKEK, loadKeys func(context.Context) ([]*age.X25519Identity, error),
) error {
	files, _ := List(dir)
	files = slices.DeleteFunc(files, func(f File) bool {
		return f.KCV() != d.KCV || fsm.CeremonyID(f.Ceremony).String() != d.Escrow.Ceremony
	})
	if len(files) == 0 {
		return fmt.Errorf("the directory %s has no readable file of the newest escrow", words.ShellQuote(dir))
	}
	if loadKeys == nil {
		return errors.New("your escrow key was not found")
	}
	keys, err := loadKeys(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(files, PreferEncryptedTo(keys))
	if i < 0 {
		return fmt.Errorf("no file of the newest escrow in %s is encrypted to your escrow key", words.ShellQuote(dir))
	}
	share, err := files[i].Open(keys...)
	if err != nil {
		return fmt.Errorf("%s: %w", files[i].Path, err)
	}
	share.Wipe()
	return nil
}

// RetirementAdvice returns messages that explain which escrow files to destroy and which to retain after a rekey, once
// the former DKEK has been retired. The messages include the paths of such files in dir. The result is nil if there
// was no rekey, or if the cluster still needs the former DKEK.
//
// d is the DKEK status as one node reports it, and is not verified. A file is therefore listed for destruction only
// if dir has a newer file of the current DKEK. offsite is nil if it is unknown.
func RetirementAdvice(dir string, d api.DKEK, offsite *api.Offsite) []string {
	// RekeyRetire, the last step, is accepted too, because a lagging follower may still report it after it has ended.
	if d.Rekey == nil || (d.Rekey.Step != api.RekeyDone && d.Rekey.Step != api.RekeyRetire) {
		return nil
	}
	if warning := safety.MissingKeysWarning(offsite); warning != "" {
		return []string{OffsiteAdvice, warning}
	}
	caution := "keys that were wrapped outside the cluster, as with sc-hsm-tool, " +
		"may need the old escrow and share files"
	for _, device := range d.FormerDevices {
		if device.OnlyCopies != "" { // a list of the device's objects of which the cluster has no copy
			caution += ", and when the nodes last reported, the cluster had no copy of " +
				device.OnlyCopies + " in device " + device.Serial
		}
	}
	files, _ := List(dir)
	var keep, destroy string  // lists of files, formatted for the end of a message
	for _, f := range files { // newest first
		entry := fmt.Sprintf("; %s (sharing %.16s, cluster %.8s)",
			words.ShellQuote(f.Path), f.SharingHash(), f.clusterID())
		if f.KCV() == d.KCV {
			keep += entry
		} else if f.KCV() == d.Rekey.FormerKCV && keep != "" {
			destroy += entry
		}
	}
	offsiteAdvice, when := OffsiteAdvice, "then"
	if offsite != nil && offsite.MayNeedFormerDKEK {
		offsiteAdvice, when = offsiteWarning, "only after each off-site location has a backup under the new DKEK,"
	}
	return []string{
		offsiteAdvice,
		"keep the old escrow files until everybody has checked a newer one; " +
			"also keep them for as long as another cluster uses the former DKEK " +
			"(the original cluster does after a rehearsal)",
		caution + ": keep the files if you need such a key",
		fmt.Sprintf("%s destroy the escrow and share files of the DKEK %s, "+
			"which can still decrypt the keys in old backups: %s%s",
			when, d.Rekey.FormerKCV, hints.For(cause.EscrowOfDKEK, d.Rekey.FormerKCV), destroy),
		fmt.Sprintf("keep the files of the current DKEK %s, whatever their names: %s%s",
			d.KCV, hints.For(cause.EscrowOfDKEK, d.KCV), keep),
	}
}
