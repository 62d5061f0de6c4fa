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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// IdentityFile is the name of the file in which a node stores its [Identity].
	IdentityFile = "identity"

	// NodeKeyPurpose selects the [secret.Box] that seals (encrypts) the private keys in the identity
	// file. Each box is derived from the node's seal secret and a purpose; see [Node.DeriveBox].
	NodeKeyPurpose = "node key"

	// identityFormat is the version of the identity file's format.
	identityFormat = 1
)

// A NodeKey is an Ed25519 key pair that identifies a node, together with values derived from it.
type NodeKey struct {
	Signer      ed25519.PrivateKey
	SPKI        []byte              // the public key, as a DER SubjectPublicKeyInfo
	Fingerprint dkek.Fingerprint    // hash of SPKI
	TLS         *transport.Identity // the key in the form needed for TLS handshakes
}

// newNodeKey returns the NodeKey for an existing private key.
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

// GenerateNodeKey generates a random node key.
func GenerateNodeKey() (*NodeKey, error) {
	_, signer, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	return newNodeKey(signer)
}

// Identity holds a node's permanent ID, its cluster and its node key. The key signs the node's TLS
// handshakes and its statements, such as those in ceremonies.
//
// The key can be rotated. The members do not all learn of a rotation at the same moment, so the
// node has two keys during it. At first the old key is Key and the new one is NextKey. Once the
// rotation is committed, the new key becomes Key and the old one PreviousKey.
type Identity struct {
	Node           dkek.NodeID
	Cluster        dkek.ClusterID // zero until the node creates or joins a cluster
	Key            *NodeKey       // the current key
	NextKey        *NodeKey       // the new key, until its rotation is known to be committed; else nil
	PreviousKey    *NodeKey       // the key before Key, until every member knows Key; else nil
	PastPublicKeys [][]byte       // SubjectPublicKeyInfo of each key before Key, oldest first
}

// identityRecord is the JSON form of an [Identity], as stored in [IdentityFile].
//
// Each sealed key is a 32-byte Ed25519 seed, encrypted with the box for [NodeKeyPurpose]. The node
// ID is authenticated as additional data.
type identityRecord struct {
	Format         int      `json:"format"`            // must be identityFormat
	Node           string   `json:"node"`              // hexadecimal
	Cluster        string   `json:"cluster,omitempty"` // hexadecimal
	SealedKey      []byte   `json:"sealed_key"`
	SealedNext     []byte   `json:"sealed_next,omitempty"`
	SealedPrevious []byte   `json:"sealed_former,omitempty"`
	PastPublicKeys [][]byte `json:"past,omitempty"`
}

// sealedKeys returns pointers to the sealed keys in r, so that the caller can replace them. SealedKey
// is mandatory and is included even if it is empty. The other two are included only if present.
func (r *identityRecord) sealedKeys() []*[]byte {
	keys := []*[]byte{&r.SealedKey}
	for _, key := range []*[]byte{&r.SealedNext, &r.SealedPrevious} {
		if len(*key) > 0 {
			keys = append(keys, key)
		}
	}
	return keys
}

// ReadIdentity reads [IdentityFile] and decrypts its keys with box. The error wraps fs.ErrNotExist
// if the file is missing, and [ErrSealed] if box cannot decrypt a key.
func ReadIdentity(files datadir.Files, box *secret.Box) (Identity, error) {
	content, err := files.Read(IdentityFile)
	if err != nil {
		return Identity{}, fmt.Errorf("node: identity: %w", err)
	}
	var record identityRecord
	if err := json.Unmarshal(content, &record); err != nil || record.Format != identityFormat {
		return Identity{}, fmt.Errorf("node: identity: the file %q is damaged or has an unsupported format: "+
			"restore it, or "+hints.For(cause.NodeUnusable), IdentityFile)
	}

	identity := Identity{PastPublicKeys: record.PastPublicKeys}
	validIDs := DecodeID(identity.Node[:], record.Node)
	if validIDs && record.Cluster != "" {
		validIDs = DecodeID(identity.Cluster[:], record.Cluster)
	}
	if !validIDs {
		return Identity{}, fmt.Errorf(
			"node: identity: the file %q is damaged: restore it, or "+hints.For(cause.NodeUnusable), IdentityFile)
	}

	if identity.Key, err = unsealNodeKey(box, record.SealedKey, identity.Node); err != nil {
		return Identity{}, err
	}
	if len(record.SealedNext) > 0 {
		if identity.NextKey, err = unsealNodeKey(box, record.SealedNext, identity.Node); err != nil {
			return Identity{}, err
		}
	}
	if len(record.SealedPrevious) > 0 {
		if identity.PreviousKey, err = unsealNodeKey(box, record.SealedPrevious, identity.Node); err != nil {
			return Identity{}, err
		}
	}
	return identity, nil
}

// unsealNodeKey decrypts one of the sealed keys in the [identityRecord] of the given node.
func unsealNodeKey(box *secret.Box, sealed []byte, node dkek.NodeID) (*NodeKey, error) {
	seed, err := box.Open(sealed, node[:])
	if err != nil {
		return nil, fmt.Errorf("%w: cannot decrypt the node key: "+
			"the seal secret is wrong, or the file %q was modified. If the secret is right, "+hints.For(cause.NodeUnusable),
			ErrSealed, IdentityFile)
	}
	defer secret.Wipe(seed)
	if len(seed) != ed25519.SeedSize {
		return nil, fmt.Errorf("node: identity: the node key is damaged: restore the file %q", IdentityFile)
	}
	return newNodeKey(ed25519.NewKeyFromSeed(seed))
}

// CreateIdentity generates a random node ID and node key, and writes them to [IdentityFile].
func CreateIdentity(files datadir.Files, box *secret.Box) (Identity, error) {
	var identity Identity
	rand.Read(identity.Node[:])
	var err error
	if identity.Key, err = GenerateNodeKey(); err != nil {
		return Identity{}, err
	}
	err = identity.save(files, box)
	return identity, err
}

// save writes the identity to [IdentityFile], encrypting its private keys with box.
func (identity Identity) save(files datadir.Files, box *secret.Box) error {
	record := identityRecord{
		Format:         identityFormat,
		Node:           identity.Node.String(),
		PastPublicKeys: identity.PastPublicKeys,
	}
	if identity.Cluster != (dkek.ClusterID{}) {
		record.Cluster = identity.Cluster.String()
	}
	seal := func(key *NodeKey) []byte {
		if key == nil {
			return nil
		}
		seed := key.Signer.Seed()
		defer secret.Wipe(seed)
		return box.Seal(seed, identity.Node[:])
	}
	record.SealedKey = seal(identity.Key)
	record.SealedNext = seal(identity.NextKey)
	record.SealedPrevious = seal(identity.PreviousKey)

	content, err := json.MarshalIndent(record, "", "  ")
	if err != nil {
		return err
	}
	if err := files.Write(IdentityFile, append(content, '\n')); err != nil {
		return fmt.Errorf("node: identity: %w", err)
	}
	return nil
}

// UpdateIdentity changes the node's identity, as when it joins a cluster or rotates its key.
//
// It passes a shallow copy of the identity to update. If update returns true, the copy is written to
// disk and, if that succeeds, becomes the node's identity. update is called with n.identityMu held.
func (n *Node) UpdateIdentity(update func(identity *Identity) bool) error {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	identity := n.identity
	if changed := update(&identity); !changed {
		return nil
	}
	box, err := n.DeriveBox(NodeKeyPurpose)
	if err != nil {
		return err
	}
	if err := identity.save(n.config.Files, box); err != nil {
		return err
	}
	n.setIdentityLocked(identity)
	return nil
}

// InitIdentity sets the identity that was read or created at startup, and starts tracking the age
// of the local state (see [Node.ViewAge]). It must be called only once.
func (n *Node) InitIdentity(identity Identity) {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	n.id.Store(new(identity.Node))
	if identity.Cluster != (dkek.ClusterID{}) {
		n.clusterAtStart.Store(new(identity.Cluster))
	}
	n.freshness.start(n.Now)
	n.setIdentityLocked(identity)
}

// CurrentKey returns the key with which the node signs, or nil before [Node.InitIdentity].
func (n *Node) CurrentKey() *NodeKey { return n.currentKey.Load() }

// Listen opens the node's network port. It overrides the Identity, Advertise and Logger fields of
// config with the node's own values. [Node.InitIdentity] must have been called.
func (n *Node) Listen(config transport.Config) error {
	config.Identity = n.CurrentKey().TLS
	config.Advertise = n.config.AdvertiseAddress
	config.Logger = n.config.Logger
	server, err := transport.Listen(config)
	if err != nil {
		return fmt.Errorf("node: %w", err)
	}

	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	n.server = server
	// The server has only the current key so far. If a rotation is in progress, it needs both.
	n.setIdentityLocked(n.identity)
	return nil
}

// Server returns the server on the node's network port, or nil before [Node.Listen].
func (n *Node) Server() *transport.Server { return n.server }

// setIdentityLocked makes identity the node's identity, and passes its keys to the server, if there
// is one. The caller must hold n.identityMu.
func (n *Node) setIdentityLocked(identity Identity) {
	n.identity = identity
	n.currentKey.Store(identity.Key)
	if n.server == nil {
		return
	}

	// During a rotation, the server uses the alternate key with peers that do not accept Key.
	var alternate *transport.Identity
	switch {
	case identity.NextKey != nil:
		alternate = identity.NextKey.TLS
	case identity.PreviousKey != nil:
		alternate = identity.PreviousKey.TLS
	}
	n.server.SetIdentities(identity.Key.TLS, alternate)
}

// Identity returns the node's current identity.
func (n *Node) Identity() Identity {
	n.identityMu.Lock()
	defer n.identityMu.Unlock()
	return n.identity
}

// IsCurrentOrPastKey reports whether fingerprint belongs to the current node key, or to a key that
// this node had before a rotation.
func (n *Node) IsCurrentOrPastKey(fingerprint dkek.Fingerprint) bool {
	identity := n.Identity()
	return fingerprint == identity.Key.Fingerprint ||
		slices.ContainsFunc(identity.PastPublicKeys, func(spki []byte) bool {
			return fsm.FingerprintOf(spki) == fingerprint
		})
}

// Holder returns the pair of node ID and key fingerprint by which sharings and ceremonies refer to
// the node that owns k.
func (k *NodeKey) Holder(node dkek.NodeID) dkek.Holder {
	return dkek.Holder{Node: node, Fingerprint: k.Fingerprint}
}

// DecodeID decodes the hexadecimal string text into id. It reports whether text is valid and
// encodes exactly len(id) bytes. If it returns false, id may still have been modified.
func DecodeID(id []byte, text string) bool {
	decoded, err := hex.DecodeString(text)
	if err != nil {
		return false
	}
	copy(id, decoded)
	return len(decoded) == len(id)
}
