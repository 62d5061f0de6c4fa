package client

import (
	"crypto"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
)

// ClusterFormat is the format number of a cluster file.
const ClusterFormat = 1

// maxClusterFile is the maximum size of a cluster file, in bytes.
const maxClusterFile = 1 << 20

// ClusterFile lists the addresses and key fingerprints of a cluster's members. It contains no secret, but
// anyone who can modify the file can redirect its owner to another cluster.
type ClusterFile struct {
	// Format is ClusterFormat.
	Format int `json:"format"`
	// Cluster describes the cluster and its members, as of the last refresh.
	Cluster api.Cluster `json:"cluster"`
	// Operators is the operator set that the file's owner has pinned. It is written at the set-up, and changes
	// only through verified records of operator changes. It is never copied from a node's response. Clients
	// that are not operators do not need it.
	Operators *api.OperatorSet `json:"operators,omitempty"`
}

// ParseClusterFile decodes and validates the content of a cluster file. It rejects unknown fields.
func ParseClusterFile(content []byte) (*ClusterFile, error) {
	f := &ClusterFile{}
	const rejectUnknownFields = true
	if err := textfile.JSON(content, f, rejectUnknownFields); err != nil {
		return nil, fmt.Errorf("client: cluster file: %w", err)
	}
	if f.Format != ClusterFormat {
		return nil, fmt.Errorf("client: cluster file: unsupported format %d (this release reads format %d): "+
			"upgrade this program if the file is from a newer release",
			f.Format, ClusterFormat)
	}
	if len(f.Cluster.ID) != 32 {
		return nil, errors.New("client: cluster file: the cluster ID must be 32 hexadecimal digits: " +
			"get a new copy of the file from an operator")
	}
	if len(f.Cluster.Members) == 0 {
		return nil, errors.New("client: cluster file: no members are listed: " +
			"get a new copy of the file from an operator")
	}
	if _, err := parsePins(f.Fingerprints()); err != nil {
		return nil, fmt.Errorf("client: cluster file: %w", err)
	}
	return f, nil
}

// ReadClusterFile reads the cluster file at path, and parses it with [ParseClusterFile].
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
		return nil, fmt.Errorf("client: cluster file: %s is longer than %d bytes: "+
			"check that this is the path of the cluster file", path, maxClusterFile)
	}
	return ParseClusterFile(content)
}

// Write replaces the file at path atomically. A new file has mode 0600, and one that exists keeps
// its mode, so that those who could read it still can.
func (f *ClusterFile) Write(path string) error {
	if err := clusterfile.Write(path, "", f); err != nil {
		return fmt.Errorf("client: cluster file: %w", err)
	}
	return nil
}

// Config returns the configuration of a client that connects to the file's members and authenticates with key.
func (f *ClusterFile) Config(key crypto.Signer) Config {
	return Config{
		Addresses: f.Addresses(), Members: f.Fingerprints(), Key: key,
		Cluster: f.Cluster.ID, Incarnation: f.Cluster.Incarnation, Changes: f.Cluster.Changes, listed: f.Addresses(),
	}
}

// Addresses returns the members' addresses.
func (f *ClusterFile) Addresses() []string {
	addresses := make([]string, len(f.Cluster.Members))
	for i, m := range f.Cluster.Members {
		addresses[i] = m.Address
	}
	return addresses
}

// Fingerprints returns the fingerprints of the members' node keys.
func (f *ClusterFile) Fingerprints() []string {
	fingerprints := make([]string, len(f.Cluster.Members))
	for i, m := range f.Cluster.Members {
		fingerprints[i] = m.Fingerprint
	}
	return fingerprints
}

// HasOperator reports whether key, which may be nil, belongs to one of the file's pinned operators.
func (f *ClusterFile) HasOperator(key crypto.Signer) bool {
	if f.Operators == nil || key == nil {
		return false
	}
	own, err := KeyFingerprint(key.Public())
	return err == nil && slices.ContainsFunc(f.Operators.Operators,
		func(o api.OperatorKey) bool { return sha256.Sum256(o.Public) == own })
}
