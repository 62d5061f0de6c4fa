package httpapi

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// limitWarnings warns about each limit of the replicated state that is nearly reached. Among the keys that are near
// the version limit, it names those with the most versions.
func limitWarnings(w *warnings, view *fsm.View) {
	for _, q := range view.Quotas() {
		w.addIf(api.TopicLimit, fsm.NearLimit(q.Count, q.Limit),
			"the cluster has %d of at most %d %s: %s", q.Count, q.Limit, q.What, hints.For(q.Cause))
	}
	versionCounts := maps.Collect(view.ManyVersions()) // only the keys that are near the limit
	mostVersionsFirst := func(a, b fsm.KeyID) int {
		return cmp.Or(versionCounts[b]-versionCounts[a], slices.Compare(a[:], b[:]))
	}
	var keys examples // counts all keys, but names only the first few
	for _, id := range slices.SortedFunc(maps.Keys(versionCounts), mostVersionsFirst) {
		if key, ok := view.KeyByID(id); ok {
			keys.add(func() string { return fmt.Sprintf("%s (%d)", key.Name, versionCounts[id]) })
		}
	}
	w.addIf(api.TopicLimit, keys.count > 0, "%s near the limit of %d versions: %s. %s",
		words.Count(keys.count, "key is", "keys are"), fsm.MaxVersionsPerKey, keys, hints.For(cause.ManyVersions))
}
