package safety

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// NoFilesOpenBackup reports whether the cluster has keys, but no escrow or share files are known that would decrypt
// them in a backup of the current state.
func (f Facts) NoFilesOpenBackup() bool {
	required := f.Current
	if f.RewrapDue {
		required = f.Former
	}
	return len(f.Keys) > 0 && !required.HasFiles
}

// DescribeLoss describes what the loss of all nodes would destroy because it is in no offsite backup. With several
// fetchers, it describes the backups of the one that is furthest behind.
func DescribeLoss(o *api.Offsite) string {
	amount := fmt.Sprintf("%s and %s since %s",
		words.Count(o.Versions, "key version"), words.Count(o.Changes, "other change"), words.Time(o.Since))
	switch {
	case o.At.IsZero(): // no usable offsite backup is known
		amount = "everything, including " + words.Count(o.Versions, "key version")
	case o.Since.IsZero() && o.NoDKEKFiles:
		return "the backup has every change, but cannot be opened without the nodes: " + noDKEKFiles
	case o.Since.IsZero(): // nothing has changed since the backup
		amount = "nothing"
	case o.AtLeast && o.Versions == 0: // a lower bound of zero would sound reassuring
		amount = "every change since " + words.Time(o.Since) + ", including any new key version"
	case o.AtLeast: // the counts are lower bounds
		amount = "at least " + amount
	}

	text := "if all nodes were destroyed, you would lose " + amount
	if len(o.Fetchers) > 1 && !o.Since.IsZero() {
		text = "if only the backups of " + o.Fetchers[0].Name + " survived, you would lose " + amount
		if current := fetcherNames(o, func(f api.OffsiteFetcher) bool { return f.Current }); current != nil {
			text += "; every change is stored by " + list(current)
		}
	}
	if o.NoDKEKFiles && !o.At.IsZero() {
		text += "; " + noDKEKFiles
	}
	return text
}

const noDKEKFiles = "no escrow or export of the DKEK is known"

// fetcherNames returns the names of the fetchers in o that match.
func fetcherNames(o *api.Offsite, matches func(api.OffsiteFetcher) bool) (names []string) {
	for _, f := range o.Fetchers {
		if matches(f) {
			names = append(names, f.Name)
		}
	}
	return names
}
