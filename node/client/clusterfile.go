package client

import (
	"context"
	"crypto"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/keycustodian/keycustodian/internal/textfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// ClusterFormat is the format number of a cluster file.
const ClusterFormat = 1

// maxClusterFile bounds a cluster file, in bytes.
const maxClusterFile = 1 << 20

// ClusterFile is what a client stores about a cluster. It contains no secret, but a person
// who can change it can lead its owner to another cluster.
type ClusterFile struct {
	// Format is ClusterFormat.
	Format int `json:"format"`
	// Cluster and the addresses of its members, as of the last refresh.
	Cluster api.Cluster `json:"cluster"`
	// Operators is the set that the owner has pinned. It is written at cluster init and
	// changed only by verified govern records, never taken from an answer. Null for clients
	// that are no operators.
	Operators *api.OperatorSet `json:"operators,omitempty"`
}

// ParseClusterFile reads and checks a cluster file; unknown fields are refused.
func ParseClusterFile(content []byte) (*ClusterFile, error) {
	f := &ClusterFile{}
	if err := textfile.JSON(content, f, true); err != nil {
		return nil, fmt.Errorf("client: cluster file: %w", err)
	}
	if f.Format != ClusterFormat {
		return nil, fmt.Errorf("client: cluster file: format %d, this program reads %d", f.Format, ClusterFormat)
	}
	if len(f.Cluster.ID) != 32 {
		return nil, errors.New("client: cluster file: the cluster's ID is not 32 hexadecimal digits")
	}
	if len(f.Cluster.Members) == 0 {
		return nil, errors.New("client: cluster file: no members")
	}
	if _, err := parsePins(f.Fingerprints()); err != nil {
		return nil, fmt.Errorf("client: cluster file: %w", err)
	}
	return f, nil
}

// ReadClusterFile reads and checks a cluster file.
func ReadClusterFile(path string) (*ClusterFile, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("client: cluster file: %w", err)
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, maxClusterFile+1))
	if err != nil {
		return nil, fmt.Errorf("client: cluster file: %w", err)
	}
	if len(content) > maxClusterFile {
		return nil, fmt.Errorf("client: cluster file: %s: longer than %d bytes", path, maxClusterFile)
	}
	return ParseClusterFile(content)
}

// Write replaces the file at path atomically. A new file has mode 0600, and one that exists keeps
// its mode, so that those who could read it still can.
func (f *ClusterFile) Write(path string) error {
	content, err := json.MarshalIndent(f, "", "  ")
	if err != nil {
		return fmt.Errorf("client: cluster file: %w", err)
	}
	beside, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*.new")
	if err != nil {
		return fmt.Errorf("client: cluster file: %w", err)
	}
	defer os.Remove(beside.Name())
	if former, err := os.Stat(path); err == nil {
		beside.Chmod(former.Mode().Perm()) // fails only on disks without modes
	}
	_, err = beside.Write(append(content, '\n'))
	err = errors.Join(err, beside.Sync(), beside.Close())
	if err == nil {
		err = os.Rename(beside.Name(), path)
	}
	if err != nil {
		return fmt.Errorf("client: cluster file: %w", err)
	}
	return nil
}

// Config returns how to reach the cluster with a key, by the addresses and fingerprints of
// the file.
func (f *ClusterFile) Config(key crypto.Signer) Config {
	return Config{
		Addresses: f.Addresses(), Members: f.Fingerprints(), Key: key,
		Cluster: f.Cluster.ID, Incarnation: f.Cluster.Incarnation, Changes: f.Cluster.Changes,
	}
}

// Addresses are the members' addresses.
func (f *ClusterFile) Addresses() []string {
	addresses := make([]string, len(f.Cluster.Members))
	for i, m := range f.Cluster.Members {
		addresses[i] = m.Address
	}
	return addresses
}

// Fingerprints are the members' fingerprints.
func (f *ClusterFile) Fingerprints() []string {
	fingerprints := make([]string, len(f.Cluster.Members))
	for i, m := range f.Cluster.Members {
		fingerprints[i] = m.Fingerprint
	}
	return fingerprints
}

// ErrOlder means that all nodes that answered know only a list of members that was replaced
// since.
var ErrOlder = errors.New("client: the nodes that answer know an older list of members than this client does")

// settledAge is the greatest age of a state with which the search for a newer one ends. A
// node that hears from a majority answers a read request with age 0.
const settledAge = time.Second

// Refresh asks the cluster for its members. From then on the client uses and trusts those. A
// node that hears from no majority may have an old list, so the other nodes are asked too and
// the newest list is taken. Where all lists are older than the client's own, nothing changes
// and the error is [ErrOlder]. On a socket nothing is pinned and nothing changes.
func (c *Client) Refresh(ctx context.Context) (api.Cluster, error) {
	c.mu.Lock()
	known := c.known
	c.mu.Unlock()
	cluster, err := c.newest(ctx, known)
	if err != nil {
		return cluster, err
	}
	if c.cluster != "" && cluster.ID != c.cluster {
		return cluster, fmt.Errorf("client: the answer is from cluster %.40s, not %s", cluster.ID, c.cluster)
	}
	if c.socket != "" {
		return cluster, nil
	}
	fresh := &ClusterFile{Cluster: cluster}
	pins, err := parsePins(fresh.Fingerprints())
	if err != nil {
		return cluster, err
	}
	if len(pins) == 0 {
		return cluster, errors.New("client: the cluster named no members")
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if cluster.OlderThan(c.known) { // another call was faster and got a newer list
		return cluster, ErrOlder
	}
	c.pins, c.addresses, c.current = pins, fresh.Addresses(), 0
	c.known = api.Cluster{Incarnation: cluster.Incarnation, Changes: cluster.Changes}
	return cluster, nil
}

// newest asks for the list of members until a node that hears from a majority gives one that
// is not older than the known one.
func (c *Client) newest(ctx context.Context, known api.Cluster) (api.Cluster, error) {
	call, err := newCall(ctx, c.routes[api.ClusterShow], nil)
	if err != nil {
		return api.Cluster{}, err
	}
	var said, best api.Cluster
	found := false
	call.enough = func(a Answer) bool {
		if !found || best.OlderThan(said) {
			best, found = said, true
		}
		foreign := c.cluster != "" && said.ID != c.cluster // an error: its numbers cannot be compared
		if foreign {
			best = said
		}
		said = api.Cluster{}
		return foreign || !best.OlderThan(known) && 0 <= a.StateAge && a.StateAge <= settledAge
	}
	_, err = c.ask(ctx, call, &said)
	switch {
	case !found || ctx.Err() != nil:
		return api.Cluster{}, err
	case best.OlderThan(known):
		return api.Cluster{}, ErrOlder
	}
	return best, nil
}
