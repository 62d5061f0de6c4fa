package api

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
)

// JoinToken is a single-use credential that lets one node join a cluster. An operator's program
// creates it from locally pinned data, so its description of the cluster and the operators does not
// depend on any node's response.
//
// A token contains a secret, so it prints as a placeholder. Use [JoinToken.Text] to encode it.
type JoinToken struct {
	// Cluster is the cluster's ID.
	Cluster [16]byte
	// Address is a member's address, as host:port, in up to 255 bytes.
	Address string
	// Fingerprint identifies that member's node key.
	Fingerprint [32]byte
	// Govern and Operators identify the operator set that the joining node is to trust. Govern is the set's sequence
	// number, and Operators is its digest.
	Govern    uint64
	Operators [32]byte
	// Secret is the seed from which the token's key is derived.
	Secret [32]byte
}

// ErrJoinToken means that a string is not a join token, or was mistyped.
var ErrJoinToken = errors.New("invalid join token: check that it was copied completely and without changes")

const (
	joinTokenPrefix   = "kcjoin1."
	joinTokenSumLen   = 8                         // length of the trailing checksum
	joinTokenFixedLen = 16 + 32 + 8 + 32 + 32 + 1 // length of the fields before the address; see Text
	maxJoinTokenText  = 1024
)

// Format prints a placeholder for every verb.
func (JoinToken) Format(f fmt.State, _ rune) { io.WriteString(f, "[join token]") }

// MarshalJSON always returns an error, so that the secret is not encoded by accident.
func (JoinToken) MarshalJSON() ([]byte, error) {
	return nil, errors.New("api: a join token is secret and cannot be encoded as JSON: " +
		"call JoinToken.Text to encode it deliberately")
}

// Text encodes the token, including its secret, as "kcjoin1." followed by the unpadded base64url of
//
//	cluster (16) || fingerprint (32) || operator set number (8, big-endian)
//	|| operator set digest (32) || secret (32) || length of the address (1)
//	|| address || first 8 bytes of the SHA-256 of the prefix and all preceding fields
func (t *JoinToken) Text() (string, error) {
	if len(t.Address) == 0 || len(t.Address) > 255 {
		return "", errors.New("api: the address in a join token must be 1 to 255 bytes long")
	}
	b := make([]byte, 0, joinTokenFixedLen+len(t.Address)+joinTokenSumLen)
	b = append(b, t.Cluster[:]...)
	b = append(b, t.Fingerprint[:]...)
	b = binary.BigEndian.AppendUint64(b, t.Govern)
	b = append(b, t.Operators[:]...)
	b = append(b, t.Secret[:]...)
	b = append(b, byte(len(t.Address)))
	b = append(b, t.Address...)
	b = append(b, joinTokenSum(b)...)
	defer clear(b)
	return joinTokenPrefix + base64.RawURLEncoding.EncodeToString(b), nil
}

// joinTokenSum returns the checksum of the encoded fields b, which detects a mistyped token.
func joinTokenSum(b []byte) []byte {
	input := append([]byte(joinTokenPrefix), b...)
	defer clear(input) // b contains the token's secret
	sum := sha256.Sum256(input)
	return sum[:joinTokenSumLen]
}

// ParseJoinToken decodes the result of [JoinToken.Text], ignoring surrounding white space. It returns
// [ErrJoinToken] if text is not a valid token.
func ParseJoinToken(text string) (*JoinToken, error) {
	text = strings.TrimSpace(text)
	rest, ok := strings.CutPrefix(text, joinTokenPrefix)
	if !ok || len(text) > maxJoinTokenText {
		return nil, ErrJoinToken
	}
	decoded, err := base64.RawURLEncoding.Strict().DecodeString(rest)
	if err != nil || len(decoded) < joinTokenFixedLen+joinTokenSumLen {
		return nil, ErrJoinToken
	}
	defer clear(decoded)
	sumOffset := len(decoded) - joinTokenSumLen
	fields, sum := decoded[:sumOffset], decoded[sumOffset:]
	if !bytes.Equal(joinTokenSum(fields), sum) {
		return nil, ErrJoinToken
	}

	t := &JoinToken{}
	unread := bytes.NewBuffer(fields) // shares the memory of decoded, so the secret is still cleared
	copy(t.Cluster[:], unread.Next(16))
	copy(t.Fingerprint[:], unread.Next(32))
	t.Govern = binary.BigEndian.Uint64(unread.Next(8))
	copy(t.Operators[:], unread.Next(32))
	copy(t.Secret[:], unread.Next(32))
	addressLen := int(unread.Next(1)[0])
	if addressLen == 0 || addressLen != unread.Len() {
		return nil, ErrJoinToken
	}
	t.Address = unread.String()
	return t, nil
}
