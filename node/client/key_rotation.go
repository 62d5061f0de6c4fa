package client

import (
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
)

// A node can rotate the key that identifies it. The old key then signs the new one, in an [api.Succession]. This
// file verifies chains of these signatures, so that a client that has pinned an old key can trust its successor.

// idBytes is the length of a decoded cluster ID or node ID.
const idBytes = 16

// pinRotatedKey pins the key shown by a server if it is a successor of a pinned key, and reports whether it is. It
// fetches the rotations from that untrusted server, without presenting the client's key, and verifies their signatures.
func (c *Client) pinRotatedKey(ctx context.Context, d *dialer, address string, shown Fingerprint) bool {
	cluster, err := hex.DecodeString(c.cluster)
	if err != nil || len(cluster) != idBytes {
		return false // without the cluster's ID, a rotation could belong to any cluster
	}

	// This dialer has no client certificate, and accepts only the key that is being checked.
	anonymous := &dialer{connect: d.connect, pinned: func(f Fingerprint) bool { return f == shown }}
	transport := &http.Transport{DisableKeepAlives: true,
		DialTLSContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			name, _, _ := net.SplitHostPort(address)
			return anonymous.dialTLS(ctx, address, name)
		}}
	req, err := http.NewRequestWithContext(untraced{ctx}, http.MethodGet,
		"https://"+address+c.routes[api.ClusterSuccessions].Path, nil)
	if err != nil {
		return false
	}
	resp, err := (&http.Client{Transport: transport, CheckRedirect: refuseRedirect}).Do(req)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	var rotations api.Successions
	if resp.StatusCode != http.StatusOK ||
		json.NewDecoder(io.LimitReader(resp.Body, maxResponseBytes)).Decode(&rotations) != nil {
		return false
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if !hasRotationChain(c.trustedKeys, cluster, rotations.Steps, shown) {
		return false
	}
	pins := map[Fingerprint]bool{shown: true}
	for f := range c.trustedKeys {
		pins[f] = true
	}
	c.trustedKeys = pins
	return true
}

// FollowKeys applies verified node key rotations to a copy of known, and returns the copy. known is the member list
// that the caller trusts, and claimed is an unverified list that may have newer keys.
//
// A member gets its fingerprint from claimed if a chain of signed rotations leads from its known key to the claimed
// one. The other members are unchanged. If no node responds, or Config.Cluster is empty, all members are unchanged.
func (c *Client) FollowKeys(ctx context.Context, known, claimed []api.Endpoint) []api.Endpoint {
	followed := slices.Clone(known)
	cluster, err := hex.DecodeString(c.cluster)
	if err != nil || len(cluster) != idBytes {
		return followed
	}
	var rotations *api.Successions // fetched when the first changed key is found
	for i, m := range known {
		at := slices.IndexFunc(claimed, func(other api.Endpoint) bool { return other.ID == m.ID })
		if at < 0 || claimed[at].Fingerprint == m.Fingerprint {
			continue
		}
		if rotations == nil {
			rotations = new(api.Successions)
			if _, err := c.doUntraced(ctx, api.ClusterSuccessions, nil, rotations); err != nil {
				return followed
			}
		}
		from, errFrom := ParseFingerprint(m.Fingerprint)
		to, errTo := ParseFingerprint(claimed[at].Fingerprint)
		steps := slices.DeleteFunc(slices.Clone(rotations.Steps), func(s api.Succession) bool { return s.Node != m.ID })
		if errFrom == nil && errTo == nil && hasRotationChain(map[Fingerprint]bool{from: true}, cluster, steps, to) {
			followed[i].Fingerprint = claimed[at].Fingerprint
		}
	}
	return followed
}

// untraced is a context that hides its parent's httptrace hooks.
//
// pinRotatedKey runs while another request is dialling, and inherits that request's context. The hooks in it detect
// whether that request may have reached a node, so they must not fire for the connection that fetches the rotations.
// If they did, a change that was never sent would be reported as having an unknown outcome.
type untraced struct{ context.Context }

func (u untraced) Value(key any) any {
	value := u.Context.Value(key)
	if _, trace := value.(*httptrace.ClientTrace); trace {
		return nil
	}
	return value
}

// hasRotationChain reports whether an unbroken chain of one node's rotations leads from a pinned key to the target
// key. It walks backwards from the target, so that it verifies few signatures even in a long list.
func hasRotationChain(pins map[Fingerprint]bool, cluster []byte, steps []api.Succession, target Fingerprint) bool {
	node := "" // the ID of the chain's node, once a step has matched
	for i := len(steps) - 1; i >= 0; i-- {
		s := steps[i]
		if sha256.Sum256(s.New) != target || (node != "" && s.Node != node) {
			continue
		}
		if !isSignedRotation(cluster, s) {
			return false
		}
		node, target = s.Node, sha256.Sum256(s.Old)
		if pins[target] {
			return true
		}
	}
	return false
}

// isSignedRotation reports whether the old key has signed the rotation. The signed message is a fixed prefix and a
// deterministic CBOR map of four byte strings: the cluster ID, the node ID, the old key's fingerprint and the new key.
func isSignedRotation(cluster []byte, s api.Succession) bool {
	node, err := hex.DecodeString(s.Node)
	encodable := len(node) == idBytes && 24 <= len(s.New) && len(s.New) <= 255 // the lengths supported below
	if err != nil || !encodable {
		return false
	}

	// In CBOR, 0xa4 starts a map of four entries, whose keys here are 1 to 4. 0x50 starts a string of 16 bytes,
	// and 0x58 a string of 24 to 255 bytes whose length is in the next byte.
	old := sha256.Sum256(s.Old)
	message := append([]byte("keycustodian v1 rotate\x00"), 0xa4, 1, 0x50)
	message = append(append(message, cluster...), 2, 0x50)
	message = append(append(message, node...), 3, 0x58, 32)
	message = append(append(message, old[:]...), 4, 0x58, byte(len(s.New)))
	message = append(message, s.New...)

	public, err := x509.ParsePKIXPublicKey(s.Old)
	if err != nil {
		return false
	}
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, message, s.Signature)
	case *ecdsa.PublicKey:
		digest := sha256.Sum256(message)
		return ecdsa.VerifyASN1(key, digest[:], s.Signature)
	}
	return false
}
