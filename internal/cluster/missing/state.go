package missing

import (
	"context"
	"io"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// A State is the state that [Find] examines. Create it with [StateOf], [StateOfBackup] or [ReadState], and then set
// the fields that describe how a procedure is going to change it.
type State struct {
	Name string    // refers to the state in messages
	View *fsm.View // must have a cluster

	KCV     dkek.KCV      // check value of the DKEK that the cluster will use; by default the current one in View
	Lost    []dkek.NodeID // the members that the procedure removes
	Restore bool          // the procedure is a restore or a resume, which removes all join tokens
	Rebuild bool          // the state becomes that of a new cluster, with new members and imported keys

	// Operators are those that the cluster will have; by default the current ones in View.
	Operators fsm.OperatorSet
	// OmitsClient reports whether a rebuild leaves out a client.
	OmitsClient func(*fsm.Client) bool
	// OmittedVersions has the numbers of the live versions that a rebuild leaves out, by the name of their key.
	OmittedVersions map[string][]uint64
	// ReinstatesRule reports whether the nodes will reinstate the approval rule of the named key by themselves.
	ReinstatesRule func(key string) bool
	// IsQuarantined reports whether a device of the running cluster has quarantined the version NAME@NUMBER.
	IsQuarantined func(version string) bool

	// These are called only if there is another state to compare with.
	keys func() (*keyIndex, error)
	rows func() (map[versionID]bool, error) // the [rowID] of each version
}

// A keyScanner calls onKey for each key of a state, and then onVersion for each version.
type keyScanner func(onKey func(*fsm.Key), onVersion func(*fsm.Version)) error

// StateOf returns the State for view, which must not be the summary of a backup.
func StateOf(name string, view *fsm.View) State { return newState(name, view, scannerOfView(view)) }

func scannerOfView(view *fsm.View) keyScanner {
	return func(onKey func(*fsm.Key), onVersion func(*fsm.Version)) error {
		for key := range view.Keys("" /* prefix */, "" /* after */) {
			onKey(key)
		}
		for version := range view.AllVersions(fsm.VersionRef{}) {
			onVersion(version)
		}
		return nil
	}
}

// StateOfBackup returns the State for the backup file at path, of which b is the verified summary.
func StateOfBackup(path string, b *fsm.BackupSummary) State {
	return newState(path, b.State, scannerOf(context.Background(), path))
}

func scannerOf(ctx context.Context, path string) keyScanner {
	return func(onKey func(*fsm.Key), onVersion func(*fsm.Version)) error {
		_, err := scanBackup(ctx, path, onKey, onVersion)
		return err
	}
}

// ReadState returns the State for a backup that can be read only once, such as a download.
func ReadState(name string, backup io.Reader) (State, error) {
	index, rows := newKeyIndex(), map[versionID]bool{}
	b, err := fsm.ScanBackup(backup, index.addKey, func(v *fsm.Version) {
		index.addVersion(v)
		rows[rowID(v)] = true
	})
	if err != nil {
		return State{}, err
	}
	state := StateOf(name, b.State)
	state.keys = func() (*keyIndex, error) { return index, nil }
	state.rows = func() (map[versionID]bool, error) { return rows, nil }
	return state, nil
}

func newState(name string, view *fsm.View, scanKeys keyScanner) State {
	cluster, _ := view.Cluster()
	return State{
		Name: name, View: view, KCV: cluster.Proven.KCV, Operators: cluster.Operators,
		OmitsClient:    func(*fsm.Client) bool { return false },
		ReinstatesRule: func(string) bool { return false },
		IsQuarantined:  func(string) bool { return false },
	}.withKeys(scanKeys)
}

// withKeys returns a copy of s that reads its keys from scanKeys when they are first needed.
func (s State) withKeys(scanKeys keyScanner) State {
	s.keys = sync.OnceValues(func() (*keyIndex, error) {
		index := newKeyIndex()
		return index, scanKeys(index.addKey, index.addVersion)
	})
	s.rows = sync.OnceValues(func() (map[versionID]bool, error) {
		rows := map[versionID]bool{}
		return rows, scanKeys(func(*fsm.Key) {}, func(v *fsm.Version) { rows[rowID(v)] = true })
	})
	return s
}

// A source is a piece of evidence.
type source struct {
	name    string    // the path of a backup, nodeRecordsName or clusterFileName
	view    *fsm.View // nil unless the source is another state
	isLater bool      // it continues the examined state, so none of its changes can have been reversed in that state
	isLast  bool      // it belongs to the state's cluster, and no other evidence follows it in that history
}

func (s source) isLatest() bool { return s.isLater && s.isLast }

// String returns the words by which a description cites the source.
func (s source) String() string { return "according to " + s.name }

// newSource returns the source for another state. Newer states must be passed first.
func (c *comparison) newSource(name string, view *fsm.View, isLater bool) source {
	other, _ := view.Cluster()
	src, position := source{name: name, view: view, isLater: isLater}, []uint64{other.Incarnation, view.Index()}
	if other.ID == c.cluster.ID && slices.Compare(position, c.lastPosition) >= 0 {
		src.isLast, c.lastPosition = true, position
	}
	return src
}

// compareState compares everything in src but its keys.
func (c *comparison) compareState(src source) {
	c.compareClients(src) // before the rules, which can name clients
	// The policy and the rules of an unrelated cluster were never meant for this one.
	if other, _ := src.view.Cluster(); c.hasSameOrigin(other) {
		c.compareOperatorHistory(src)
		c.compareRules(src)
	}
	c.compareMembers(src)
	c.compareJoinTokens(src)
	c.compareDevices(src)
	c.recordDKEK(src)
}

// hasSameOrigin reports whether other is the state's cluster, or is connected with it by rebuilds.
func (c *comparison) hasSameOrigin(other *fsm.Cluster) bool {
	return other.ID == c.cluster.ID || slices.Contains(c.cluster.RebuiltFrom, other.ID) || c.isRebuiltAs(other)
}

// isRebuiltAs reports whether other descends from the state's cluster through rebuilds.
func (c *comparison) isRebuiltAs(other *fsm.Cluster) bool {
	return slices.Contains(other.RebuiltFrom, c.cluster.ID)
}

// compareNodeRecords compares a node's own records, except for its previous state.
func (c *comparison) compareNodeRecords(records NodeRecords) {
	src := source{name: nodeRecordsName, isLater: true, isLast: true}
	for _, client := range records.RemovedClients {
		c.addRemovedClient(src, client)
	}
	c.addNarrowedClients(src, records.ClientRows)
	for _, device := range records.Devices {
		c.addDevice(src, device)
	}
}

// comparePreviousState compares the state that a node had last.
func (c *comparison) comparePreviousState(previous *fsm.View) {
	keys, err := c.state.newKeyComparison()
	if err == nil {
		err = scannerOfView(previous)(keys.addKey, keys.addVersion)
	}
	if err != nil {
		c.addUnreadable(nodeRecordsName, err)
		return
	}
	src := c.newSource(nodeRecordsName, previous, true /* isLater */)
	c.compareState(src)
	c.addKeyRestrictions(src, keys)
	c.addMissingVersions(src, keys)
}
