package client

import (
	"cmp"
	"fmt"
	"os"
	"reflect"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// initMembers sets the members of a new client from config or its cluster file, and schedules the first refresh.
func (c *Client) initMembers(config Config) error {
	if _, err := parsePins(config.Members); err != nil {
		return err
	}
	known, pending, refreshed := c.members, clusterfile.Pending{}, time.Now()
	c.fixedAddresses = len(config.Addresses) != len(config.Members)
	for i, fingerprint := range config.Members {
		m := api.Endpoint{Fingerprint: fingerprint}
		if !c.fixedAddresses {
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
		if file.Cluster.Version() == known.Cluster.Version() { // otherwise another program has just refreshed it
			c.fixedAddresses = !slices.Equal(config.Addresses, file.Addresses())
		}
		pending, _ = clusterfile.ReadPending(c.file, file.Cluster) // saveFile reports a failure
		known = Pins{Cluster: file.Cluster, Unconfirmed: pending.Unconfirmed}
		if c.writesFile = !file.HasOperator(config.Key); c.writesFile {
			refreshed = info.ModTime()
		}
	}

	c.setMembers(known)
	_, inAgent := config.Key.(*SSHAgentKey) // prompt the user for a refresh only if its result will be saved
	c.refresher.enabled = config.Key != nil && known.Cluster.Incarnation != 0 && (c.writesFile || !inAgent)
	c.refresher.due = refreshed.Add(refreshInterval)
	c.refresher.announced = cmp.Or(pending.Announced, known.Cluster.Version())
	return nil
}

// readFile reads the cluster file, and checks that it belongs to the client's cluster.
func (c *Client) readFile() (*ClusterFile, error) {
	file, err := ReadClusterFile(c.file)
	if err == nil && file.Cluster.ID != c.cluster {
		return nil, fmt.Errorf("client: cluster file: %s is of another cluster than the client", c.file)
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
		c.setMembers(Pins{Cluster: file.Cluster, Unconfirmed: pending.Unconfirmed})
		c.closeIdle()
	}
}

// saveFile writes the client's members to the cluster file and its sidecar files, unless the file has a newer list.
// confirmed specifies whether the refresh found a confirmed list. An operator may use the same file, so saveFile first
// records which changes the operator has yet to review. With an operator's own key, it saves only removals.
func (c *Client) saveFile(confirmed bool) error {
	if c.file == "" || (!c.writesFile && !confirmed) {
		return nil
	}
	defer clusterfile.Lock(c.file)()
	own := c.Pins()
	file, err := c.readFile()
	if err != nil || own.Cluster.OlderThan(file.Cluster) {
		return err
	}
	pending, err := clusterfile.ReadPending(c.file, file.Cluster)
	if err != nil {
		return err
	}
	if !c.writesFile {
		return c.dropRemoved(file, pending, own.Cluster)
	}
	if !confirmed && !file.Cluster.OlderThan(own.Cluster) { // keep what other programs have stored
		own = Pins{Cluster: file.Cluster, Unconfirmed: pending.Unconfirmed}.withUnconfirmed(own.Unconfirmed)
	}
	pending.Unconfirmed, pending.Announced = own.Unconfirmed, ""
	if announced := c.refresher.lastAnnounced(); !confirmed && announced != own.Cluster.Version() {
		pending.Announced = announced
	}
	changed := !reflect.DeepEqual(file.Cluster, own.Cluster)
	if changed && file.Operators != nil {
		pending.Dropped = clusterfile.SubtractMembers(
			slices.Concat(pending.Dropped, file.Cluster.Members), own.Cluster.Members)
		if err := clusterfile.WriteAccepted(c.file, c.cluster,
			clusterfile.ReadAccepted(c.file, file.Cluster)); err != nil {
			return err
		}
	}
	if err := pending.Write(c.file, own.Cluster); err != nil {
		return err
	}

	if !changed {
		// The modification time records the last refresh. See initMembers.
		now := time.Now()
		os.Chtimes(c.file, now, now) // if this fails, the next program refreshes again
		return nil
	}
	file.Cluster = own.Cluster
	return file.Write(c.file)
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
	if err := clusterfile.WriteAccepted(c.file, c.cluster, clusterfile.ReadAccepted(c.file, previous)); err != nil {
		return err
	}
	pending.Dropped = append(clusterfile.SubtractMembers(pending.Dropped, removed), removed...)
	pending.Unconfirmed = slices.DeleteFunc(
		clusterfile.SubtractMembers(pending.Unconfirmed, confirmed.Members), isRemoved)
	// The file gets the version of the confirmed list, but not its new members. Recording the previous version as
	// announced makes the next program refresh the list and discover them.
	pending.Announced = previous.Version()
	if err := pending.Write(c.file, next); err != nil {
		return err
	}
	file.Cluster = next
	return file.Write(c.file)
}
