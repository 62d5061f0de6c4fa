package client

import (
	"cmp"
	"fmt"
	"os"
	"reflect"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
)

// This file synchronises a client's members with its cluster file, which several programs may share. A member list
// is confirmed if enough known members have returned it; see [Client.Refresh].
//
// How much a client saves depends on its key. An ordinary client saves the result of every refresh (Client.writesFile
// is true). A client whose key belongs to an operator in the file saves only confirmed removals, and adds no member.
//
// Two sidecar files are stored next to the cluster file. One lists the accepted members, which an operator has
// reviewed. The other holds a clusterfile.Pending:
//
//   - Unconfirmed: members that too few others have reported.
//   - Dropped: members whose removal an operator has yet to acknowledge.
//   - Announced: the list version for which the nodes were last polled. Nodes announce their version in responses,
//     and a different version triggers a refresh.

// initMembers sets the members of a new client from config or its cluster file, and schedules the first refresh.
func (c *Client) initMembers(config Config) error {
	if _, err := parsePins(config.Members); err != nil {
		return err
	}
	known, pending, lastRefresh := c.members, clusterfile.Pending{}, time.Now()
	// A Config that comes from a cluster file has one address for each member, in the same order. Any other addresses
	// were chosen by the user. They are fixed, which means that automatic refreshes do not replace them.
	c.fixedAddresses = len(config.Addresses) != len(config.Members)
	for i, fingerprint := range config.Members {
		m := api.Endpoint{Fingerprint: fingerprint}
		if len(config.listed) == len(config.Members) {
			m.Address = config.listed[i]
		} else if !c.fixedAddresses {
			m.Address = config.Addresses[i]
		}
		known.Cluster.Members = append(known.Cluster.Members, m)
	}

	info, err := os.Stat(config.File)
	if config.File != "" && err != nil {
		return fmt.Errorf("client: cluster file: %w", err)
	}
	if err == nil && info.Mode().IsRegular() { // a pipe can be neither reread nor replaced
		c.file = config.File
		file, err := c.readFile()
		if err != nil {
			return err
		}
		// The addresses are also the user's choice if they differ from those in the file. That test is valid only if
		// the file has the same list version as config: another program may have refreshed the file since it was read.
		if file.Cluster.Version() == known.Cluster.Version() {
			c.fixedAddresses = !slices.Equal(config.Addresses, file.Addresses())
		}
		pending, _ = clusterfile.ReadPending(c.file, file.Cluster) // saveFile reports a failure
		known = Pins{Cluster: file.Cluster, Unconfirmed: pending.Unconfirmed}
		c.writesFile = !file.HasOperator(config.Key) // an operator's client saves only removals
		if c.writesFile {
			lastRefresh = info.ModTime()
		}
	}

	c.setMembersLocked(known)
	isUnlisted := func(address string) bool { return config.listed != nil && !slices.Contains(config.listed, address) }
	if c.fixedAddresses || slices.ContainsFunc(config.Addresses, isUnlisted) {
		c.givenAddresses, c.addresses = config.Addresses, config.Addresses
	} else if c.file == "" {
		c.addresses = mergeAddresses(config.Addresses, known.all()) // the program may have reordered them
	}
	// Automatic refreshes require a key and a member list with a known version (a non-zero Incarnation). A key in
	// ssh-agent may prompt the user, which is justified only if the result of the refresh will be saved.
	_, mayPrompt := config.Key.(*SSHAgentKey)
	canRefresh := config.Key != nil && known.Cluster.Incarnation != 0
	c.refresher.enabled = canRefresh && (c.writesFile || !mayPrompt)
	c.refresher.due = lastRefresh.Add(refreshInterval)
	c.refresher.announced = cmp.Or(pending.Announced, known.Cluster.Version())
	return nil
}

// readFile reads the cluster file, and checks that it belongs to the client's cluster.
func (c *Client) readFile() (*ClusterFile, error) {
	file, err := ReadClusterFile(c.file)
	if err == nil && file.Cluster.ID != c.cluster {
		return nil, fmt.Errorf("client: cluster file: %s belongs to a different cluster than this client: "+
			"restore the original file. If the change is intended, restart the program instead", c.file)
	}
	return file, err
}

// loadNewerFile adopts the members of the cluster file if a user or another program has stored a newer list there.
// It ignores a file that cannot be read.
func (c *Client) loadNewerFile() {
	if c.file == "" {
		return
	}
	file, err := c.readFile()
	if err != nil {
		return
	}
	pending, err := clusterfile.ReadPending(c.file, file.Cluster)
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil && c.members.Cluster.OlderThan(file.Cluster) {
		c.setMembersLocked(Pins{Cluster: file.Cluster, Unconfirmed: pending.Unconfirmed})
		c.closeIdle()
	}
}

// saveFile writes the client's members to the cluster file and its sidecar files, unless the file has a newer list.
// confirmed specifies whether the refresh found a confirmed list. An operator's client saves only confirmed removals.
func (c *Client) saveFile(confirmed bool) error {
	if c.file == "" || (!c.writesFile && !confirmed) {
		return nil
	}
	defer clusterfile.Lock(c.file)()
	trusted := c.Pins()
	file, err := c.readFile()
	if err != nil || trusted.Cluster.OlderThan(file.Cluster) {
		return err // nil if the file has a newer list
	}
	pending, err := clusterfile.ReadPending(c.file, file.Cluster)
	if err != nil {
		return err
	}
	if !c.writesFile {
		return c.dropRemoved(file, pending, trusted.Cluster)
	}

	// If this client has neither a newly confirmed list nor a newer one than the file, it retains what other programs
	// have stored, and only adds its own unconfirmed members.
	if !confirmed && !file.Cluster.OlderThan(trusted.Cluster) {
		trusted = Pins{Cluster: file.Cluster, Unconfirmed: pending.Unconfirmed}.withUnconfirmed(trusted.Unconfirmed)
	}
	pending.Unconfirmed, pending.Announced = trusted.Unconfirmed, ""
	// If a node has announced a different version that the refresh could not confirm, record that version, so that the
	// next program does not poll the nodes for it again.
	if announced := c.refresher.lastAnnounced(); !confirmed && announced != trusted.Cluster.Version() {
		pending.Announced = announced
	}
	return c.writeMembers(file, pending, trusted.Cluster)
}

// writeMembers stores pending, and replaces the list in the cluster file. An operator may use the same file, so
// writeMembers first records which changes the operator has yet to review. The caller holds the file's lock.
func (c *Client) writeMembers(file *ClusterFile, pending clusterfile.Pending, list api.Cluster) error {
	changed := !reflect.DeepEqual(file.Cluster, list)
	if changed && file.Operators != nil {
		pending.Dropped = clusterfile.SubtractMembers(
			slices.Concat(pending.Dropped, file.Cluster.Members), list.Members)
		if err := c.persistAccepted(file.Cluster); err != nil {
			return err
		}
	}
	if err := pending.Write(c.file, list); err != nil {
		return err
	}

	if !changed {
		// The modification time records the last refresh. See initMembers.
		now := time.Now()
		os.Chtimes(c.file, now, now) // if this fails, the next program refreshes again
		return nil
	}
	return c.replaceList(file, list)
}

// replaceList writes file with another list of members. It retains the previous file if the incarnation rises.
func (c *Client) replaceList(file *ClusterFile, list api.Cluster) error {
	if err := clusterfile.RetainIfSuperseded(c.file, file.Cluster, list); err != nil {
		return err
	}
	file.Cluster = list
	return file.Write(c.file)
}

// persistAccepted writes the sidecar file of accepted members before stored, the list in the cluster file, is replaced.
// Without that sidecar file, every member of the cluster file counts as accepted, including any that is added later.
func (c *Client) persistAccepted(stored api.Cluster) error {
	return clusterfile.WriteAccepted(c.file, c.cluster, clusterfile.ReadAccepted(c.file, stored))
}

// dropRemoved removes the members that are missing from a confirmed list from an operator's cluster file, so that no
// later command trusts their keys. It adds no member, and records the removed ones as dropped: the operator must
// acknowledge their removal before signing anything that depends on the members. The caller holds the file's lock.
func (c *Client) dropRemoved(file *ClusterFile, pending clusterfile.Pending, confirmed api.Cluster) error {
	isRemoved := func(m api.Endpoint) bool { return !clusterfile.ContainsID(confirmed.Members, m.ID) }
	previous, next := file.Cluster, confirmed
	next.Members = slices.DeleteFunc(slices.Clone(previous.Members), isRemoved)
	removed := clusterfile.SubtractMembers(previous.Members, next.Members)
	if len(removed) == 0 || len(next.Members) == 0 { // a file without members could not be read
		return nil
	}
	if err := c.persistAccepted(previous); err != nil {
		return err
	}
	pending.Dropped = append(clusterfile.SubtractMembers(pending.Dropped, removed), removed...)
	// An entry stays unconfirmed only if the confirmed list has its ID with a different key. SubtractMembers compares
	// both ID and key, whereas isRemoved compares only the ID.
	pending.Unconfirmed = slices.DeleteFunc(
		clusterfile.SubtractMembers(pending.Unconfirmed, confirmed.Members), isRemoved)
	// The file gets the version of the confirmed list, but not its new members, so it looks up to date when it may not
	// be. Record the previous version as announced. The next program then sees the nodes announce a different version,
	// refreshes the list, and discovers the new members.
	pending.Announced = previous.Version()
	if err := pending.Write(c.file, next); err != nil {
		return err
	}
	return c.replaceList(file, next)
}
