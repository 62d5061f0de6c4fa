package local

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	IdentityFile   = "identity"
	NodeKeyPurpose = "node key" // purpose of the box that seals the node's key
)

// NodeKey is a key pair of this node, in the forms in which it is used.
type NodeKey struct {
	Signer      ed25519.PrivateKey
	SPKI        []byte // DER SubjectPublicKeyInfo
	Fingerprint dkek.Fingerprint
	TLS         *transport.Identity
}

func newNodeKey(signer ed25519.PrivateKey) (*NodeKey, error) {
	spki, err := x509.MarshalPKIXPublicKey(signer.Public())
	if err != nil {
		return nil, fmt.Errorf("node: identity: %w", err)
	}
	tls, err := transport.NewIdentity(signer)
	if err != nil {
		return nil, fmt.Errorf("node: identity: %w", err)
	}
	return &NodeKey{signer, spki, fsm.FingerprintOf(spki), tls}, nil
}

// GenerateNodeKey generates a new Ed25519 key for a node.
func GenerateNodeKey() (*NodeKey, error) {
	_, signer, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	return newNodeKey(signer)
}

// Identity is a node's permanent ID and its Ed25519 key. The key signs the node's TLS
// handshakes, recipient entries, releases and reports.
type Identity struct {
	Node           dkek.NodeID
	Cluster        dkek.ClusterID // zero until init or join
	Key            *NodeKey
	NextKey        *NodeKey // the new key of a rotation that is not known to be committed
	PreviousKey    *NodeKey // the key before Key, until every member knows Key
	PastPublicKeys [][]byte // SubjectPublicKeyInfo of all keys before Key, oldest first
}

// identityRecord is the identity file, JSON. Each sealed key is a 32-byte Ed25519
// seed in a box of purpose "node key" with the node ID as context.
type identityRecord struct {
	Format         int      `json:"format"` // 1
	Node           string   `json:"node"`
	Cluster        string   `json:"cluster,omitempty"`
	SealedKey      []byte   `json:"sealed_key"`
	SealedNext     []byte   `json:"sealed_next,omitempty"`
	SealedPrevious []byte   `json:"sealed_former,omitempty"`
	PastPublicKeys [][]byte `json:"past,omitempty"`
}

// sealedKeys returns the boxes that a record has.
func (r *identityRecord) sealedKeys() []*[]byte {
	var all []*[]byte
	for _, box := range []*[]byte{&r.SealedKey, &r.SealedNext, &r.SealedPrevious} {
		if box == &r.SealedKey || len(*box) > 0 {
			all = append(all, box)
		}
	}
	return all
}

// ReadIdentity reads the identity; a missing file is fs.ErrNotExist.
func ReadIdentity(f datadir.Files, box *secret.Box) (Identity, error) {
	content, err := f.Read(IdentityFile)
	if err != nil {
		return Identity{}, fmt.Errorf("node: identity: %w", err)
	}
	var record identityRecord
	if err := json.Unmarshal(content, &record); err != nil || record.Format != 1 {
		return Identity{}, fmt.Errorf("node: identity: the file %q is damaged or of another version: "+
			"restore it, or remove this node and join again with an empty data folder", IdentityFile)
	}
	who := Identity{PastPublicKeys: record.PastPublicKeys}
	if !DecodeID(who.Node[:], record.Node) || record.Cluster != "" && !DecodeID(who.Cluster[:], record.Cluster) {
		return Identity{}, fmt.Errorf("node: identity: the file %q is damaged: remove this node and join again with an empty data folder", IdentityFile)
	}
	if who.Key, err = unsealNodeKey(box, record.SealedKey, who.Node); err != nil {
		return Identity{}, err
	}
	if len(record.SealedNext) > 0 {
		if who.NextKey, err = unsealNodeKey(box, record.SealedNext, who.Node); err != nil {
			return Identity{}, err
		}
	}
	if len(record.SealedPrevious) > 0 {
		if who.PreviousKey, err = unsealNodeKey(box, record.SealedPrevious, who.Node); err != nil {
			return Identity{}, err
		}
	}
	return who, nil
}

func unsealNodeKey(box *secret.Box, sealed []byte, node dkek.NodeID) (*NodeKey, error) {
	seed, err := box.Open(sealed, node[:])
	if err != nil {
		return nil, fmt.Errorf("%w: the node key does not open: this is not the seal secret that it was sealed under, or the file %q was changed",
			ErrSealed, IdentityFile)
	}
	defer secret.Wipe(seed)
	if len(seed) != ed25519.SeedSize {
		return nil, fmt.Errorf("node: identity: the node key is damaged")
	}
	return newNodeKey(ed25519.NewKeyFromSeed(seed))
}

// CreateIdentity draws an identity and writes it.
func CreateIdentity(f datadir.Files, box *secret.Box) (Identity, error) {
	var who Identity
	rand.Read(who.Node[:])
	var err error
	if who.Key, err = GenerateNodeKey(); err != nil {
		return Identity{}, err
	}
	return who, who.save(f, box)
}

// save writes the identity; joining a cluster and rotating the key change it.
func (who Identity) save(f datadir.Files, box *secret.Box) error {
	record := identityRecord{Format: 1, Node: who.Node.String(), PastPublicKeys: who.PastPublicKeys}
	if who.Cluster != (dkek.ClusterID{}) {
		record.Cluster = who.Cluster.String()
	}
	seal := func(key *NodeKey) []byte {
		if key == nil {
			return nil
		}
		seed := key.Signer.Seed()
		defer secret.Wipe(seed)
		return box.Seal(seed, who.Node[:])
	}
	record.SealedKey, record.SealedNext, record.SealedPrevious = seal(who.Key), seal(who.NextKey), seal(who.PreviousKey)
	content, err := json.MarshalIndent(record, "", "  ")
	if err != nil {
		return err
	}
	if err := f.Write(IdentityFile, append(content, '\n')); err != nil {
		return fmt.Errorf("node: identity: %w", err)
	}
	return nil
}

// UpdateIdentity writes a change of this node's identity to disk, then makes the node use it.
// Nothing happens if change returns false.
func (n *Node) UpdateIdentity(change func(who *Identity) bool) error {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	who := n.identity
	if !change(&who) {
		return nil
	}
	box, err := n.DeriveBox(NodeKeyPurpose)
	if err != nil {
		return err
	}
	if err := who.save(n.config.Files, box); err != nil {
		return err
	}
	n.setIdentityLocked(who)
	return nil
}

// InitIdentity gives the node the identity that was read or drawn at its start. It is called once.
func (n *Node) InitIdentity(who Identity) {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	n.id.Store(new(who.Node))
	if who.Cluster != (dkek.ClusterID{}) {
		n.clusterAtStart.Store(new(who.Cluster))
	}
	n.freshness.start(n.Now)
	n.setIdentityLocked(who)
}

// CurrentKey returns the key with which the node signs now, or nil while it has no identity.
func (n *Node) CurrentKey() *NodeKey { return n.currentKey.Load() }

// Listen opens the node's port. It adds the node's keys, address and logger to config.
func (n *Node) Listen(config transport.Config) error {
	config.Identity, config.Advertise, config.Logger = n.CurrentKey().TLS, n.config.AdvertiseAddress, n.config.Logger
	server, err := transport.Listen(config)
	if err != nil {
		return fmt.Errorf("node: %w", err)
	}
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	n.server = server
	n.setIdentityLocked(n.identity) // during a rotation it has both keys
	return nil
}

// Server is the node's port. It is nil before Listen.
func (n *Node) Server() *transport.Server { return n.server }

// setIdentityLocked makes the node and its port use an identity. The caller holds identityMu.
func (n *Node) setIdentityLocked(who Identity) {
	n.identity = who
	n.currentKey.Store(who.Key)
	other := who.NextKey
	if other == nil {
		other = who.PreviousKey
	}
	switch {
	case n.server == nil:
	case other == nil:
		n.server.SetIdentities(who.Key.TLS, nil)
	default:
		n.server.SetIdentities(who.Key.TLS, other.TLS)
	}
}

// Identity returns the current identity.
func (n *Node) Identity() Identity {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	return n.identity
}

// IsCurrentOrPastKey tells whether a key is, or was, this node's.
func (n *Node) IsCurrentOrPastKey(f dkek.Fingerprint) bool {
	who := n.Identity()
	return f == who.Key.Fingerprint || slices.ContainsFunc(who.PastPublicKeys, func(public []byte) bool { return fsm.FingerprintOf(public) == f })
}

// Holder is this node as sharings and ceremonies name it.
func (k *NodeKey) Holder(node dkek.NodeID) dkek.Holder {
	return dkek.Holder{Node: node, Fingerprint: k.Fingerprint}
}

// DecodeID decodes hexadecimal text into id, and reports whether it filled id exactly.
func DecodeID(id []byte, text string) bool {
	decoded, err := hex.DecodeString(text)
	return err == nil && copy(id, decoded) == len(decoded) && len(decoded) == len(id)
}
