package client

import (
	"bytes"
	"errors"
	"fmt"
	"strings"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"
)

// maxKeysInError limits how many of the agent's keys an error message lists.
const maxKeysInError = 8

// chooseKey returns the agent's key that config selects. It fails unless exactly one key of a supported type matches.
func chooseKey(all []*agent.Key, config SSHAgentConfig) (ssh.PublicKey, error) {
	const addHint = "add the key with ssh-add FILE (ssh-add -s MODULE for a card); if the agent is locked, " +
		"run ssh-add -X"
	if len(all) == 0 {
		return nil, &SSHAgentError{errors.New("the agent has no keys, or is locked"), addHint}
	}
	var matching, usable []*agent.Key
	for _, key := range all {
		if !config.matches(key) {
			continue
		}
		matching = append(matching, key)
		if key.Format == ssh.KeyAlgoED25519 || key.Format == ssh.KeyAlgoECDSA256 {
			usable = append(usable, key)
		}
	}
	switch {
	case len(matching) == 0:
		return nil, &SSHAgentError{fmt.Errorf("key not found; the agent has %s", formatKeys(all)), addHint}
	case len(usable) == 0 && strings.HasPrefix(matching[0].Format, "sk-"):
		return nil, &SSHAgentError{
			fmt.Errorf("%s is a FIDO key, which works only with ssh", formatKeys(matching[:1])),
			"use an Ed25519 or P-256 key; on a YubiKey, use the PIV or OpenPGP application"}
	case len(usable) == 0:
		return nil, &SSHAgentError{
			fmt.Errorf("%s is of type %.60s, not Ed25519 or ECDSA P-256", formatKeys(matching[:1]), matching[0].Format),
			"use another key, or generate one with ssh-keygen -t ed25519"}
	case len(usable) > 1:
		return nil, &SSHAgentError{fmt.Errorf("%d keys match: %s", len(usable), formatKeys(usable)),
			"select one key by its fingerprint"}
	}
	key, err := ssh.ParsePublicKey(usable[0].Blob)
	if err != nil {
		return nil, &SSHAgentError{fmt.Errorf("cannot parse the key %s", formatKeys(usable)), "add the key again"}
	}
	return key, nil
}

// matches reports whether c selects key. c.Public takes precedence over c.Name, which may be the key's comment, its
// SSH fingerprint or its [Fingerprint]. If neither field is set, every key matches.
func (c *SSHAgentConfig) matches(key *agent.Key) bool {
	if c.Public != nil {
		wanted, err := ssh.NewPublicKey(c.Public)
		return err == nil && bytes.Equal(wanted.Marshal(), key.Blob)
	}
	if c.Name == "" || c.Name == key.Comment || c.Name == ssh.FingerprintSHA256(key) {
		return true
	}
	parsed, _ := ssh.ParsePublicKey(key.Blob) // nil after an error, so that the assertion fails
	cryptoKey, ok := parsed.(ssh.CryptoPublicKey)
	if !ok {
		return false
	}
	fingerprint, err := KeyFingerprint(cryptoKey.CryptoPublicKey())
	return err == nil && strings.EqualFold(c.Name, fingerprint.String())
}

// formatKeys lists keys by fingerprint and comment, like ssh-add -l.
func formatKeys(keys []*agent.Key) string {
	var names []string
	for _, key := range keys[:min(len(keys), maxKeysInError)] {
		names = append(names, fmt.Sprintf("%s %.80q", ssh.FingerprintSHA256(key), key.Comment))
	}
	if len(keys) > maxKeysInError {
		names = append(names, "and more")
	}
	return strings.Join(names, ", ")
}
