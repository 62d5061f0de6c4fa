package escrowfile

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// OffsiteAdvice is the first advice after a rekey, and after the retirement of a DKEK.
const OffsiteAdvice = "copy the new backup off site, or check that your backup fetcher has since stored one"

// RetirementAdvice returns messages that explain which escrow files to destroy and which to retain after a rekey, once
// the former DKEK has been retired. The messages include the paths of such files in dir. The result is nil if there
// was no rekey, or if the cluster still needs the former DKEK.
//
// d is the DKEK status as one node reports it, and is not verified. A file is therefore listed for destruction only
// if dir has a newer file of the current DKEK.
func RetirementAdvice(dir string, d api.DKEK) []string {
	// RekeyRetire, the last step, is accepted too, because a lagging follower may still report it after it has ended.
	if d.Rekey == nil || (d.Rekey.Step != api.RekeyDone && d.Rekey.Step != api.RekeyRetire) {
		return nil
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
	// identification ends a format whose arguments are a KCV, which it prints a second time, and a list of files.
	const identification = `nodectl dkek check prints "KCV %[1]s" for those escrow files%s`
	return []string{
		OffsiteAdvice,
		"keep the old escrow files until everybody has checked a newer one; " +
			"also keep them for as long as another cluster uses the former DKEK " +
			"(the original cluster does after a rebuild drill)",
		caution + ": keep the files if you need such a key",
		fmt.Sprintf(
			"then destroy the escrow and share files of the DKEK %s, which can still decrypt the keys in old backups: "+
				identification, d.Rekey.FormerKCV, destroy),
		fmt.Sprintf("keep the files of the current DKEK %s, whatever their names: "+identification, d.KCV, keep),
	}
}
