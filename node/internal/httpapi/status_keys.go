package httpapi

import (
	"cmp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// maxExamples is the maximum number of names that examples retains.
const maxExamples = 5

// examples counts the keys that a warning applies to, and retains the names of the first few.
type examples struct {
	count int
	names []string
}

// add counts one key. It calls name only if the name will be retained.
func (e *examples) add(name func() string) {
	e.count++
	if len(e.names) < maxExamples {
		e.names = append(e.names, name())
	}
}

func (e examples) String() string {
	if e.count > len(e.names) {
		return strings.Join(e.names, ", ") + " and others, " + hints.For(cause.MoreKeys)
	}
	return strings.Join(e.names, ", ")
}

// weakVersionExamples returns the names of some key versions whose key material is marked as guessable. count is
// the total number of such versions.
func weakVersionExamples(view *fsm.View, count int) examples {
	weak := examples{count: count}
	for v := range view.WeakVersions() {
		weak.names = append(weak.names, nameOfVersion(view, v))
		if len(weak.names) == maxExamples {
			break
		}
	}
	slices.Sort(weak.names)
	return weak
}

// countKeys returns the key statistics for the status. There may be a million keys, so it uses the counts that the
// state maintains for each class of similar versions, instead of scanning the keys.
//
// A copy of a key version is a device that holds it. A device that is full can still load a version on demand, when
// the version is used. These fields of the result count versions:
//
//   - OnDemand: too few copies, but full devices that can load the version make up the difference.
//   - Short: too few copies, even with those devices.
//   - OneHome: at most one device is eligible to hold the version, however many copies are required.
//   - Older: the version predates the current DKEK.
func (s *Server) countKeys(view *fsm.View) api.KeyCounts {
	counts := api.KeyCounts{Keys: view.Count(fsm.TableKeys), Older: view.RekeyCounts().Older}
	cluster, ok := view.Cluster()
	if !ok {
		return counts
	}
	full, refused := s.deviceReports(view)
	for class, count := range view.Census() {
		// Versions includes those that are being destroyed, but not those whose destruction is complete.
		if class.State < fsm.Destroyed {
			counts.Versions += count
		}
		if class.State == fsm.Pending { // pending deletion
			counts.Pending += count
			// Deleter is the operator who is responsible for the deletion, or zero if none is recorded.
			_, isOperator := view.Operator(class.Deleter)
			deleterWasRemoved := class.Deleter != (dkek.Fingerprint{}) && !isOperator
			if deleterWasRemoved {
				counts.PendingByFormer += count
			}
		}
		if !class.State.Live() {
			continue // the wrapped key has been removed, so no copies are required
		}
		held, loadable := countCopies(slices.Collect(class.Holders()), full, func(d *fsm.Device) bool {
			hasMatchingDKEK := class.Under(d.KCV)
			return d.CanHold(class.Type, class.BlobKind) && hasMatchingDKEK
		})
		switch required := cmp.Or(class.Copies, cluster.Policy.CopiesOrDefault()); {
		case held >= required: // enough copies
		case held+loadable >= required:
			counts.OnDemand += count
		default:
			counts.Short += count
		}
		if device.CountEligibleDevices(view, class.Type, class.BlobKind) <= 1 {
			counts.OneHome += count
		}
	}
	correctForRefusals(&counts, view, full, refused)
	for range view.WeakVersions() {
		counts.Weak++
	}
	return counts
}

// correctForRefusals adjusts counts, which assume that every eligible device accepts a version, for the versions
// that devices have refused to load. full and refused are the results of deviceReports.
func correctForRefusals(
	counts *api.KeyCounts, view *fsm.View, full []*fsm.Member, refused map[fsm.VersionRef][]dkek.NodeID,
) {
	for ref, refusedBy := range refused {
		version, ok := view.Version(ref.Key, ref.N)
		key, hasKey := view.KeyByID(ref.Key)
		if !ok || !hasKey || !version.State.Live() {
			continue
		}
		eligible := device.CountEligibleDevices(view, key.Type, version.Material.BlobKind)
		// countKeys has already counted the version if it had at most one eligible device before the refusals.
		if eligible > 1 && eligible-len(refusedBy) <= 1 {
			counts.OneHome++
		}
		if isShortByRefusals(view, key, version, full, refusedBy) {
			counts.OnDemand--
			counts.Short++
		}
	}
}

// deviceReports summarises the members' reports on their devices. full lists the reachable members whose devices
// work but are full. refused maps a key version to the members whose devices have refused to load it.
func (s *Server) deviceReports(view *fsm.View) (full []*fsm.Member, refused map[fsm.VersionRef][]dkek.NodeID) {
	refused = make(map[fsm.VersionRef][]dkek.NodeID)
	for m := range view.Members() {
		report := s.node.MemberStatus(m.ID)
		for _, ref := range report.RefusedVersions {
			if !slices.Contains(refused[ref], m.ID) {
				refused[ref] = append(refused[ref], m.ID)
			}
		}
		isFull := report.RestoreProgress != nil && report.RestoreProgress.Full
		if isFull && report.State == api.StateOpen && s.node.IsReachable(m.ID) {
			full = append(full, m)
		}
	}
	return full, refused
}

// isShortByRefusals reports whether a version has too few copies only because of the refusing devices. A full
// device that would load the version on demand counts as a copy.
func isShortByRefusals(
	view *fsm.View, key *fsm.Key, version *fsm.Version, full []*fsm.Member, refusing []dkek.NodeID,
) bool {
	holders, required := view.Coverage(version.Key, version.N), device.RequiredCopies(view, key)
	canLoad := func(d *fsm.Device) bool { return d.CanLoad(key.Type, version) }
	held, loadableIgnoringRefusals := countCopies(holders, full, canLoad)
	willing := slices.DeleteFunc(slices.Clone(full), func(m *fsm.Member) bool {
		return slices.Contains(refusing, m.ID)
	})
	_, loadable := countCopies(holders, willing, canLoad)
	return held+loadableIgnoringRefusals >= required && held+loadable < required
}

// countCopies returns the number of devices that hold a version, and the number of other devices that are full but
// would load it on demand.
func countCopies(holders []dkek.NodeID, full []*fsm.Member, canLoad func(*fsm.Device) bool) (held, loadable int) {
	for _, m := range full {
		if canLoad(m.Device) && !slices.Contains(holders, m.ID) {
			loadable++
		}
	}
	return len(holders), loadable
}
