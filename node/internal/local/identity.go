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
	IdentityFile = "identity"
	NodeKeyBox   = "node key" // purpose of the box that seals the node's key
)

// Key is a key pair of this node, in the forms in which it is used.
type Key struct {
	Signer      ed25519.PrivateKey
	SPKI        []byte // DER SubjectPublicKeyInfo
	Fingerprint dkek.Fingerprint
	TLS         *transport.Identity
}

func newOwnKey(signer ed25519.PrivateKey) (*Key, error) {
	spki, err := x509.MarshalPKIXPublicKey(signer.Public())
	if err != nil {
		return nil, fmt.Errorf("node: identity: %w", err)
	}
	tls, err := transport.NewIdentity(signer)
	if err != nil {
		return nil, fmt.Errorf("node: identity: %w", err)
	}
	return &Key{signer, spki, fsm.FingerprintOf(spki), tls}, nil
}

// DrawKey generates a new Ed25519 key for a node.
func DrawKey() (*Key, error) {
	_, signer, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	return newOwnKey(signer)
}

// Identity is a node's permanent ID and its Ed25519 key. The key signs the node's TLS
// handshakes, recipient entries, releases and reports.
type Identity struct {
	Node    dkek.NodeID
	Cluster dkek.ClusterID // zero until init or join
	Key     *Key
	Next    *Key     // the new key of a rotation that is not known to be committed
	Former  *Key     // the key before Key, until every member knows Key
	Past    [][]byte // SubjectPublicKeyInfo of all keys before Key, oldest first
}

// identityRecord is the identity file, JSON. Each sealed key is a 32-byte Ed25519
// seed in a box of purpose "node key" with the node ID as context.
type identityRecord struct {
	Format       int      `json:"format"` // 1
	Node         string   `json:"node"`
	Cluster      string   `json:"cluster,omitempty"`
	SealedKey    []byte   `json:"sealed_key"`
	SealedNext   []byte   `json:"sealed_next,omitempty"`
	SealedFormer []byte   `json:"sealed_former,omitempty"`
	Past         [][]byte `json:"past,omitempty"`
}

// sealed returns the boxes that a record has.
func (r *identityRecord) sealed() []*[]byte {
	var all []*[]byte
	for _, box := range []*[]byte{&r.SealedKey, &r.SealedNext, &r.SealedFormer} {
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
	who := Identity{Past: record.Past}
	if !DecodeID(who.Node[:], record.Node) || record.Cluster != "" && !DecodeID(who.Cluster[:], record.Cluster) {
		return Identity{}, fmt.Errorf("node: identity: the file %q is damaged: remove this node and join again with an empty data folder", IdentityFile)
	}
	if who.Key, err = openKey(box, record.SealedKey, who.Node); err != nil {
		return Identity{}, err
	}
	if len(record.SealedNext) > 0 {
		if who.Next, err = openKey(box, record.SealedNext, who.Node); err != nil {
			return Identity{}, err
		}
	}
	if len(record.SealedFormer) > 0 {
		if who.Former, err = openKey(box, record.SealedFormer, who.Node); err != nil {
			return Identity{}, err
		}
	}
	return who, nil
}

func openKey(box *secret.Box, sealed []byte, node dkek.NodeID) (*Key, error) {
	seed, err := box.Open(sealed, node[:])
	if err != nil {
		return nil, fmt.Errorf("%w: the node key does not open: this is not the seal secret that it was sealed under, or the file %q was changed",
			ErrSealed, IdentityFile)
	}
	defer secret.Wipe(seed)
	if len(seed) != ed25519.SeedSize {
		return nil, fmt.Errorf("node: identity: the node key is damaged")
	}
	return newOwnKey(ed25519.NewKeyFromSeed(seed))
}

// NewIdentity draws an identity and writes it.
func NewIdentity(f datadir.Files, box *secret.Box) (Identity, error) {
	var who Identity
	rand.Read(who.Node[:])
	var err error
	if who.Key, err = DrawKey(); err != nil {
		return Identity{}, err
	}
	return who, who.save(f, box)
}

// save writes the identity; joining a cluster and rotating the key change it.
func (who Identity) save(f datadir.Files, box *secret.Box) error {
	record := identityRecord{Format: 1, Node: who.Node.String(), Past: who.Past}
	if who.Cluster != (dkek.ClusterID{}) {
		record.Cluster = who.Cluster.String()
	}
	seal := func(key *Key) []byte {
		if key == nil {
			return nil
		}
		seed := key.Signer.Seed()
		defer secret.Wipe(seed)
		return box.Seal(seed, who.Node[:])
	}
	record.SealedKey, record.SealedNext, record.SealedFormer = seal(who.Key), seal(who.Next), seal(who.Former)
	content, err := json.MarshalIndent(record, "", "  ")
	if err != nil {
		return err
	}
	if err := f.Write(IdentityFile, append(content, '\n')); err != nil {
		return fmt.Errorf("node: identity: %w", err)
	}
	return nil
}

// ChangeIdentity writes a change of this node's identity to disk, then makes the node use it.
// Nothing happens if change returns false.
func (n *Node) ChangeIdentity(change func(who *Identity) bool) error {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	who := n.identity
	if !change(&who) {
		return nil
	}
	box, err := n.Box(NodeKeyBox)
	if err != nil {
		return err
	}
	if err := who.save(n.config.Files, box); err != nil {
		return err
	}
	n.use(who)
	return nil
}

// UseIdentity gives the node the identity that was read or drawn at its start. It is called once.
func (n *Node) UseIdentity(who Identity) {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	n.id.Store(new(who.Node))
	if who.Cluster != (dkek.ClusterID{}) {
		n.clusterOnDisk.Store(new(who.Cluster))
	}
	n.contact.begin(n.Now)
	n.use(who)
}

// OwnKey returns the key with which the node signs now, or nil while it has no identity.
func (n *Node) OwnKey() *Key { return n.own.Load() }

// Listen opens the node's port. It adds the node's keys, address and logger to config.
func (n *Node) Listen(config transport.Config) error {
	config.Identity, config.Advertise, config.Logger = n.OwnKey().TLS, n.config.Advertise, n.config.Logger
	server, err := transport.Listen(config)
	if err != nil {
		return fmt.Errorf("node: %w", err)
	}
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	n.server = server
	n.use(n.identity) // during a rotation it has both keys
	return nil
}

// Server is the node's port. It is nil before Listen.
func (n *Node) Server() *transport.Server { return n.server }

// use makes the node and its port use an identity. The caller holds identityMu.
func (n *Node) use(who Identity) {
	n.identity = who
	n.own.Store(who.Key)
	other := who.Next
	if other == nil {
		other = who.Former
	}
	switch {
	case n.server == nil:
	case other == nil:
		n.server.Identify(who.Key.TLS, nil)
	default:
		n.server.Identify(who.Key.TLS, other.TLS)
	}
}

// IdentityNow returns the current identity.
func (n *Node) IdentityNow() Identity {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	return n.identity
}

// HadKey tells whether a key is, or was, this node's.
func (n *Node) HadKey(f dkek.Fingerprint) bool {
	who := n.IdentityNow()
	return f == who.Key.Fingerprint || slices.ContainsFunc(who.Past, func(public []byte) bool { return fsm.FingerprintOf(public) == f })
}

// Holder is this node as sharings and ceremonies name it.
func (k *Key) Holder(node dkek.NodeID) dkek.Holder {
	return dkek.Holder{Node: node, Fingerprint: k.Fingerprint}
}

// DecodeID decodes hexadecimal text into id, and reports whether it filled id exactly.
func DecodeID(id []byte, text string) bool {
	decoded, err := hex.DecodeString(text)
	return err == nil && copy(id, decoded) == len(decoded) && len(decoded) == len(id)
}
