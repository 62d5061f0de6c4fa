package escrowfile

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// OffsiteAdvice is the first advice after a rekey, and after the retirement of a DKEK.
const OffsiteAdvice = "take the new backup off site, or check that your fetcher has stored one since"

// RetirementAdvice lists the files to destroy and to retain once the former DKEK of d has been retired. It names
// those that are in dir, and returns nil while the cluster still needs that DKEK.
//
// d is the unverified report of one node, so a file is named for destruction only if dir has a newer one to keep.
func RetirementAdvice(dir string, d api.DKEK) []string {
	// A follower can still report the step that has just ended.
	if d.Rekey == nil || (d.Rekey.Step != api.RekeyDone && d.Rekey.Step != api.RekeyRetire) {
		return nil
	}
	caution := "keys that were wrapped outside the cluster, as with sc-hsm-tool, may need the old files"
	for _, device := range d.FormerDevices {
		if device.OnlyCopies != "" {
			caution += ", and when the nodes last reported, the cluster had no copy of " +
				device.OnlyCopies + " in device " + device.Serial
		}
	}
	files, _ := List(dir)
	var keep, destroy string
	for _, f := range files { // newest first
		entry := fmt.Sprintf("; %s (sharing %.16s, cluster %.8s)",
			words.ShellQuote(f.Path), f.SharingHash(), f.clusterID())
		if f.KCV() == d.KCV {
			keep += entry
		} else if f.KCV() == d.Rekey.FormerKCV && keep != "" {
			destroy += entry
		}
	}
	const identification = `nodectl dkek check prints "KCV %[1]s" for those escrow files%s`
	return []string{
		OffsiteAdvice,
		"keep the old files until everybody has checked a newer one, and for as long as another cluster uses the " +
			"former DKEK, as the original cluster does after a rebuild drill",
		caution + ": keep the files if you need such a key",
		fmt.Sprintf("then destroy the escrow and share files of the DKEK %s, which still open old backups: "+
			identification, d.Rekey.FormerKCV, destroy),
		fmt.Sprintf("keep the files of the DKEK %s, whatever their names: "+identification, d.KCV, keep),
	}
}
