package ssh

import (
	"bytes"
	"encoding/binary"
	"errors"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

var (
	errNotAnAuthority = errors.New("a key that is offered for logins does not sign certificates: " +
		hints.For(cause.NotAnAuthority))
	errNotACertificate = errors.New("the key of a certificate authority signs only SSH certificates: " +
		"use an agent without --ssh-authority or Config.Authority")
)

// checkPurpose refuses to sign a certificate with a key for logins, and anything else with an authority's key. A host
// to which the agent is forwarded can request signatures, and a certificate would outlast the connection.
//
// A key for logins signs all other data, because what sshd signs with a host key has no recognisable structure.
func (c Config) checkPurpose(data []byte) error {
	switch {
	case c.Authority != "" && !isSSHCertificate(data):
		return errNotACertificate
	case c.Authority == "" && (isSSHCertificate(data) || mayBeX509(data)):
		return errNotAnAuthority
	}
	return nil
}

// isSSHCertificate reports whether data begins with the name of a certificate type, such as
// ssh-ed25519-cert-v01@openssh.com. It parses nothing else, so that it also matches types and encodings that only
// some servers accept.
func isSSHCertificate(data []byte) bool {
	const lengthSize = 4
	if len(data) < lengthSize {
		return false
	}
	length, rest := binary.BigEndian.Uint32(data), data[lengthSize:]
	return uint64(length) <= uint64(len(rest)) && bytes.Contains(rest[:length], []byte("-cert"))
}

// mayBeX509 reports whether data begins like an ASN.1 sequence that could be an X.509 certificate or revocation list.
// Data of a digest's size never matches, because sshd signs a digest, which can begin with any bytes.
func mayBeX509(data []byte) bool {
	const maxDigestSize, tagSequence, longForm = 64, 0x30, 0x80
	if len(data) <= maxDigestSize || data[0] != tagSequence {
		return false
	}
	return data[1] >= longForm || int(data[1]) == len(data)-2
}
