package clustercmd

import (
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// A theft holds the cluster state from which to determine what a stolen node has exposed. The state is read after the
// DKEK has been replaced. The thief is assumed to have every key version that predates the new DKEK, which the API
// marks as Older.
type theft struct {
	node        string // name or ID of the stolen node
	dkek        api.DKEK
	clients     []api.Client
	exposedKeys []api.Key // up to maxListedNames keys that have a version older than the DKEK
}

// nextSteps returns the manual steps that remain after a theft. Replacing credentials comes first, since the old
// ones would let the thief use the new key versions.
func (t theft) nextSteps() (next []string) {
	addList := func(text string, names []string) {
		if len(names) > 0 {
			next = append(next, text+": "+joinNames(names))
		}
	}
	next = append(next, "if you have not yet done so, replace the node's other secrets, such as api-cert-key and the "+
		"credentials of audit sinks (docs/repair/stolen.md)")
	addList("remove these tokens and logins, which the node may have seen, and add new ones", t.exposedClients())

	// A version needs no further action once it is destroyed or awaits destruction.
	exposed := func(v api.KeyVersion) bool { return v.Older && describe.IsLiveVersion(v) }
	var keysToRotate, keysWithExposedVersions []string
	for _, key := range t.exposedKeys {
		if slices.ContainsFunc(key.Versions, exposed) {
			keysWithExposedVersions = append(keysWithExposedVersions, key.Name)
		}
		newestAndExposed := func(v api.KeyVersion) bool { return v.Number == key.Newest && exposed(v) }
		if slices.ContainsFunc(key.Versions, newestAndExposed) {
			keysToRotate = append(keysToRotate, key.Name)
		}
	}
	addList("rotate these keys, whose newest version the thief has", keysToRotate)
	addList("re-encrypt stored data, replace certificates and public keys, and only then delete the old versions of",
		keysWithExposedVersions)
	if len(t.exposedKeys) == maxListedNames {
		next = append(next,
			"more keys may be exposed: list them with nodectl key list --older, and follow docs/repair/stolen.md")
	}

	next = append(next, "give the new cluster file to every client that uses a key file, "+
		"and have every operator run nodectl cluster refresh")
	next = append(next, "review what the stolen node did: nodectl audit")
	// RekeyRetire is the last step of a rekey: the shares of the former DKEK have yet to be erased.
	if rekey := t.dkek.Rekey; rekey != nil && rekey.Step == api.RekeyRetire {
		next = append(next, retirementSteps("nodectl node replace "+t.node+" --stolen --retire")...)
	}
	return next
}

// retirementSteps returns the steps that end a rekey. The last one is to run command, which erases the shares of
// the former DKEK.
func retirementSteps(command string) []string {
	return []string{escrowfile.OffsiteAdvice,
		"keep the former escrow files, which older backups need",
		"once all new escrow files are checked and you no longer need any older backup, run: " + command}
}

// exposedClients returns the names of the clients whose credentials the stolen node may have seen. These are the
// clients that authenticate with a token or a JWT (a login), except those known to have been added after the node's
// removal.
func (t theft) exposedClients() (names []string) {
	var removedAt time.Time // when the node's last device left the cluster; zero if unknown
	for _, d := range t.dkek.FormerDevices {
		if (d.Name == t.node || d.Node == t.node) && d.Left.After(removedAt) {
			removedAt = d.Left
		}
	}
	for _, c := range t.clients {
		usesTokenOrLogin := c.Auth != "" // Auth is empty for a client that authenticates with a key
		addedAfterRemoval := !removedAt.IsZero() && c.AddedAt.After(removedAt)
		if usesTokenOrLogin && !addedAfterRemoval {
			names = append(names, c.Name)
		}
	}
	return names
}

// joinNames lists up to maxListedNames names. A full list ends in "...", because the query for keys stops at that
// limit, so there may be more.
func joinNames(names []string) string {
	if len(names) >= maxListedNames {
		return strings.Join(names[:maxListedNames], ", ") + ", ..."
	}
	return strings.Join(names, ", ")
}
