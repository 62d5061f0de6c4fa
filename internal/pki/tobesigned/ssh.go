package tobesigned

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"golang.org/x/crypto/cryptobyte"
)

// This file describes SSH messages to the approvers of a signature. Each read function consumes input and returns
// whether it was well formed. Fields become lines of a report, and warn marks the lines that need attention.

// wire is unread input in the SSH wire encoding (RFC 4251).
type wire = cryptobyte.String

// readStrings reads one length-prefixed string into each element of into, and reports whether it succeeded.
func readStrings(s *wire, into ...*wire) bool {
	for _, field := range into {
		var length uint32
		if !s.ReadUint32(&length) || uint64(length) > uint64(len(*s)) || !s.ReadBytes((*[]byte)(field), int(length)) {
			return false
		}
	}
	return true
}

// keyFieldCounts maps each key type to the number of strings that follow the type in an encoded public key.
var keyFieldCounts = map[string]int{
	"ssh-rsa": 2, "ssh-dss": 4, "ssh-ed25519": 1,
	"ecdsa-sha2-nistp256": 2, "ecdsa-sha2-nistp384": 2, "ecdsa-sha2-nistp521": 2,
	"sk-ssh-ed25519@openssh.com": 2, "sk-ecdsa-sha2-nistp256@openssh.com": 3,
}

// formatSSHKey returns the type of an encoded public key and its fingerprint, as ssh-keygen -l computes it.
func formatSSHKey(blob wire) string {
	sum := sha256.Sum256(blob)
	var keyType wire
	readStrings(&blob, &keyType) // a malformed key is shown with an empty type
	return quote(keyType) + " SHA256:" + base64.RawStdEncoding.EncodeToString(sum[:])
}

// readCertifiedKey reads an SSH certificate up to the end of the certified key. It returns that key encoded as a plain
// public key, which is the form that fingerprints use.
func readCertifiedKey(s *wire) (blob []byte, ok bool) {
	var certificateType, nonce, field wire
	if !readStrings(s, &certificateType, &nonce) {
		return nil, false
	}
	keyType, ok := strings.CutSuffix(string(certificateType), "-cert-v01@openssh.com")
	if strings.HasPrefix(keyType, "sk-") { // the types of FIDO security keys retain the domain
		keyType += "@openssh.com"
	}

	// Skip the key's fields and then copy the skipped bytes.
	start := *s
	for range keyFieldCounts[keyType] {
		ok = ok && readStrings(s, &field)
	}

	blob = append(binary.BigEndian.AppendUint32(nil, uint32(len(keyType))), keyType...)
	return append(blob, start[:len(start)-len(*s)]...), ok && keyFieldCounts[keyType] > 0
}

// readSSHCertificate reads an OpenSSH certificate without its signature.
func readSSHCertificate(r *report, message []byte) bool {
	s := wire(message)
	var serial, from, until uint64
	var role uint32
	var id, principals, options, extensions, reserved, authority wire
	key, ok := readCertifiedKey(&s)
	if !ok || !s.ReadUint64(&serial) || !s.ReadUint32(&role) || !readStrings(&s, &id, &principals) ||
		!s.ReadUint64(&from) || !s.ReadUint64(&until) ||
		!readStrings(&s, &options, &extensions, &reserved, &authority) {
		return false
	}
	roleName, ok := map[uint32]string{1: "user", 2: "host"}[role]
	if !ok || !s.Empty() {
		return false
	}

	r.add("type", roleName+" certificate")
	var names []string
	for !principals.Empty() {
		var name wire
		if !readStrings(&principals, &name) {
			return false
		}
		names = append(names, quote(name))
		r.add("principal", quote(name))
	}
	if len(names) == 0 {
		names = []string{"EVERY " + strings.ToUpper(roleName)}
		r.warn("principal", "none, which means "+names[0])
	}

	r.title = "an SSH " + roleName + " certificate for " + strings.Join(names, ", ")
	r.addSSHPeriod(from, until)
	r.add("certified key", formatSSHKey(key))
	r.add("key ID", quote(id))
	r.add("serial number", fmt.Sprint(serial))
	r.add("CA's key", formatSSHKey(authority))
	r.addReserved(reserved)
	if options.Empty() {
		r.add("critical option", "none")
	}
	return r.readSSHOptions(options, "critical option") && r.readSSHOptions(extensions, "extension")
}

// addSSHPeriod adds the validity period of an SSH certificate. from and until are Unix times in seconds.
func (r *report) addSSHPeriod(from, until uint64) {
	const year10000 = 253402300800 // the first Unix time that has no four-digit year
	at := func(seconds uint64) time.Time { return time.Unix(int64(min(seconds, year10000-1)), 0) }
	switch {
	case from >= year10000:
		r.warn("valid",
			fmt.Sprintf("from Unix time %d until %d, which is so far in the future that programs interpret it "+
				"differently: some may accept the certificate today, so do not approve it", from, until))
	case until == math.MaxUint64:
		r.warn("valid", "from "+formatTime(at(from))+" FOR EVER")
	case until >= year10000:
		r.warn("valid", fmt.Sprintf("from %s FOR EVER (until Unix time %d)", formatTime(at(from)), until))
	default:
		r.add("valid", formatPeriod(at(from), at(until)))
	}
}

func (r *report) addReserved(reserved wire) {
	if !reserved.Empty() {
		r.warn("reserved field", fmt.Sprintf("NOT UNDERSTOOD: #%x", []byte(reserved)))
	}
}

// sshOptions lists the critical options and extensions that OpenSSH defines, keyed by the label of their lines.
var sshOptions = map[string][]string{
	"critical option": {"force-command", "source-address", "verify-required"},
	"extension": {
		"no-touch-required", "permit-X11-forwarding", "permit-agent-forwarding", "permit-port-forwarding",
		"permit-pty", "permit-user-rc",
	},
}

// readSSHOptions reads the critical options or the extensions of a certificate; label is a key of sshOptions.
// Each entry has a name and data. The data is understood only if it is empty or contains exactly one string.
func (r *report) readSSHOptions(list wire, label string) bool {
	for !list.Empty() {
		var name, data, value wire
		if !readStrings(&list, &name, &data) {
			return false
		}
		text, known := quote(name), slices.Contains(sshOptions[label], string(name))
		if rest := data; readStrings(&rest, &value) && rest.Empty() {
			text += " " + quote(value)
		} else if !data.Empty() {
			text, known = fmt.Sprintf("%s #%x", text, []byte(data)), false
		}
		if known {
			r.add(label, text)
		} else {
			r.warn(label, "NOT UNDERSTOOD: "+text)
		}
	}
	return true
}

// readSSHSignature reads the SSHSIG structure that ssh-keygen -Y sign signs.
func readSSHSignature(r *report, message []byte) bool {
	rest, ok := bytes.CutPrefix(message, []byte("SSHSIG"))
	s := wire(rest)
	var namespace, reserved, hash, digest wire
	if !ok || !readStrings(&s, &namespace, &reserved, &hash, &digest) || !s.Empty() {
		return false
	}
	r.title = "an SSH signature of a file, in the namespace " + quote(namespace)
	r.add("namespace", quote(namespace))
	r.add("digest of the file", fmt.Sprintf("%s %x", quote(hash), []byte(digest)))
	r.addReserved(reserved)
	return true
}

// readSSHLogin reads the authentication request that an SSH client signs. It accepts the form of RFC 4252, section 7,
// and OpenSSH's host-bound form, which includes the host's key.
func readSSHLogin(r *report, message []byte) bool {
	const userAuthRequest = 50
	s := wire(message)
	var session, user, service, method, algorithm, key, host wire
	var messageType, hasSignature uint8
	if !readStrings(&s, &session) || !s.ReadUint8(&messageType) || messageType != userAuthRequest ||
		!readStrings(&s, &user, &service, &method) ||
		!s.ReadUint8(&hasSignature) || hasSignature != 1 || !readStrings(&s, &algorithm, &key) {
		return false
	}

	r.title = "an SSH login as " + quote(user)
	r.add("user", quote(user))
	switch {
	case string(method) == "publickey":
		r.warn("host's key", "not specified, so this login may be to ANY HOST")
	case string(method) == "publickey-hostbound-v00@openssh.com" && readStrings(&s, &host):
		r.add("host's key", formatSSHKey(host))
	default:
		return false
	}
	r.add("user's key", formatSSHKey(key))
	r.add("algorithm", quote(algorithm))
	r.add("service", quote(service))
	r.add("session", fmt.Sprintf("%x", []byte(session)))
	return s.Empty()
}
