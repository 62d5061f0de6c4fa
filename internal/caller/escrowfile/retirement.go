package escrowfile

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// RetirementAdvice says which files to destroy and which to keep once the former DKEK of d has been retired. It names
// those that are in dir.
func RetirementAdvice(dir string, d api.DKEK) []string {
	if d.Rekey == nil {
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
	identify := func(kcv string) string {
		text := `nodectl dkek check prints "KCV ` + kcv + `" for those escrow files`
		for _, f := range files {
			if f.KCV() == kcv {
				text += fmt.Sprintf("; %s (sharing %.16s)", words.ShellQuote(f.Path), f.SharingHash())
			}
		}
		return text
	}
	return []string{
		"take the new backup off site",
		caution + ": keep the files if you need such a key",
		"then destroy the escrow and share files of the DKEK " + d.Rekey.FormerKCV +
			", which still open old backups: " + identify(d.Rekey.FormerKCV),
		"keep the files of the DKEK " + d.KCV + ", whatever their names: " + identify(d.KCV),
	}
}
