package safety

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// assessDKEKAccess computes one row of the table that [Protections] returns. It lists the parties that are known to be
// able to assemble a DKEK that still wraps keys: the nodes, people with share files, and whoever has a removed or lost
// device. Share files come from an escrow, which names the people who receive them, or from an export, which does not.
//
// The finding has a remedy, which marks the row as bad, if such a device is lost, or if somebody has an escrow share
// who should not.
func assessDKEKAccess(st *api.Status) (f finding) {
	d := st.DKEK
	if d.Threshold == 0 {
		return finding{text: "there is no DKEK yet"}
	}

	var holders []string
	for _, h := range d.Holders {
		holders = append(holders, h.Name)
	}
	parties := []string{fmt.Sprintf("any %d of the nodes %s", d.Threshold, list(holders))}
	escrowThreshold := math.MaxInt // the lowest of any escrow
	for _, files := range d.Files {
		if len(files.People) > 0 { // an escrow, not an export
			escrowThreshold = min(escrowThreshold, files.Threshold)
		}
		if party := DescribeFiles(files, d.KCV); !slices.Contains(parties, party) {
			parties = append(parties, party)
		}
		f.names = distinct(append(f.names, files.People...))
	}

	lost, removed := formerDevicesWithDKEK(d)
	if removed != nil {
		parties = append(parties, "whoever can read the removed device of "+list(distinct(removed)))
	}
	if lost != nil {
		parties = append(parties, "whoever can read the lost device of "+list(distinct(lost)))
		f.remedy = "replace the DKEK, or finish the rekey that has begun (docs/repair/stolen.md)"
	}

	switch imported := d.Origin == string(dkek.Imported); {
	case imported && len(st.RebuiltFrom) > 0:
		f.missingFacts = "the DKEK is from the previous cluster, so share files may exist that the backup does not list"
	case imported:
		f.missingFacts = "the DKEK was imported, so others may have share files from before the import"
	case d.FilesIncomplete:
		f.missingFacts = "the record of earlier escrows and exports may be incomplete"
	}
	f.text = "the DKEK can be assembled by " + strings.Join(parties, "; or by ")
	unintended := unintendedHolders(d.Files)
	if unintended != nil {
		f.text = fmt.Sprintf("the escrow share of %s still works, even though they were removed as operator "+
			"or a newer escrow replaced it: %s",
			list(unintended), f.text)
		f.remedy = hints.For(cause.ShareToRevoke)
	}
	f.count = len(f.names)
	// Margins are measures of safety, in which higher is safer. They are compared before and after a planned change
	// to the cluster, to detect whether it makes this row worse. More people or devices with access are less safe, so
	// those counts are negated.
	f.margins = margins{-len(f.names), -len(unintended), d.Threshold, escrowThreshold, -len(lost) - len(removed)}
	return f
}

// WorksAlone reports whether the cluster has a sole operator, and its newest escrow has one person.
func WorksAlone(st *api.Status) bool {
	return st.Operators == 1 && st.DKEK.Escrow != nil && len(st.DKEK.Escrow.People) == 1
}

// DescribeHolders describes who can assemble the DKEK from an escrow: "any 2 of alice, bob, carol" or "sam alone".
func DescribeHolders(threshold int, people []string) string {
	if len(people) == 1 {
		return people[0] + " alone"
	}
	return fmt.Sprintf("any %d of %s", threshold, list(people))
}

// formerDevicesWithDKEK returns the names of the lost and the removed devices whose DKEK still wraps keys.
func formerDevicesWithDKEK(d api.DKEK) (lost, removed []string) {
	for _, device := range d.FormerDevices {
		if !wrapsKeys(d, device.KCV) {
			continue
		}
		name := cmp.Or(device.Name, device.Serial, "an unlisted node")
		if device.Lost != "" {
			lost = append(lost, name)
		} else {
			removed = append(removed, name)
		}
	}
	return lost, removed
}

const noSpareShare = "the escrow has no spare share, so the loss of one share makes it useless"

// spareEscrowShares returns how many shares of the newest finished escrow of the current DKEK can be lost. The share
// of a removed operator is not counted. It returns false if there is no such escrow.
func spareEscrowShares(d api.DKEK) (int, bool) {
	for _, files := range slices.Backward(d.Files) {
		if files.KCV == d.KCV && len(files.People) > 0 && !files.Unfinished {
			return max(0, len(files.People)-len(files.FormerOperators)-files.Threshold), true
		}
	}
	return 0, false
}

// DescribeFiles describes who can assemble a DKEK from the files of one escrow or export. currentKCV is the check
// value of the current DKEK.
func DescribeFiles(files api.DKEKFiles, currentKCV string) string {
	who, kind := "whoever has the share files", "export"
	if len(files.People) > 0 {
		who, kind = DescribeHolders(files.Threshold, files.People), "escrow"
	}
	if files.Unfinished {
		kind = "unfinished " + kind
	}
	if files.KCV != currentKCV {
		kind += " of the former DKEK"
	}
	return fmt.Sprintf("%s (%s)", who, kind)
}

// wrapsKeys reports whether the key check value kcv identifies a DKEK under which the cluster stores keys. That is
// always true of the current DKEK. It is true of the former DKEK, which a rekey replaces, while some key versions are
// wrapped under it alone (NotRewrapped) or under both DKEKs (FormerBlobs).
func wrapsKeys(d api.DKEK, kcv string) bool {
	formerInUse := d.Rekey != nil && d.Rekey.NotRewrapped+d.Rekey.FormerBlobs > 0
	return kcv == d.KCV || (formerInUse && kcv == d.Rekey.FormerKCV)
}

// unintendedHolders returns the sorted names of the people who have an escrow share that they should not have.
// The newest finished escrow defines who should have a share, and to which age recipient (public key) it should be
// encrypted. People who have since been removed as operators should have none.
func unintendedHolders(oldestFirst []api.DKEKFiles) (names []string) {
	var intended api.DKEKFiles
	for _, files := range slices.Backward(oldestFirst) {
		if intended.People == nil { // still searching for the newest finished escrow; an export has no People
			names = append(names, files.FormerOperators...)
			if !files.Unfinished {
				intended = files
			}
			continue
		}
		// These files predate the newest finished escrow, but still work. A share is unintended if that escrow omits
		// the person, or uses a different public key for them. An old record may not include the public keys.
		for _, name := range files.People {
			recipient, known := files.Recipients[name]
			if !slices.Contains(intended.People, name) || (known && recipient != intended.Recipients[name]) {
				names = append(names, name)
			}
		}
	}
	return distinct(names)
}
