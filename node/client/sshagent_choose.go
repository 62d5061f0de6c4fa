package client

import (
	"bytes"
	"errors"
	"fmt"
	"strings"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"
)

// namedAtMost is how many of the agent's keys an error names.
const namedAtMost = 8

// chooseKey returns the one key among those of an agent that config names.
func chooseKey(all []*agent.Key, config SSHAgentConfig) (ssh.PublicKey, error) {
	const add = "add it: ssh-add FILE, or ssh-add -s MODULE for a card; ssh-add -X unlocks the agent"
	if len(all) == 0 {
		return nil, &SSHAgentError{errors.New("it has no keys, or is locked"), add}
	}
	var fitting, usable []*agent.Key
	for _, key := range all {
		if !config.names(key) {
			continue
		}
		fitting = append(fitting, key)
		if key.Format == ssh.KeyAlgoED25519 || key.Format == ssh.KeyAlgoECDSA256 {
			usable = append(usable, key)
		}
	}
	switch {
	case len(fitting) == 0:
		return nil, &SSHAgentError{fmt.Errorf("the key is not there; it has %s", listOf(all)), add}
	case len(usable) == 0 && strings.HasPrefix(fitting[0].Format, "sk-"):
		return nil, &SSHAgentError{fmt.Errorf("%s is a FIDO key, whose signatures only ssh accepts", listOf(fitting[:1])),
			"use an Ed25519 or P-256 key: on a YubiKey, one of its PIV or OpenPGP application"}
	case len(usable) == 0:
		return nil, &SSHAgentError{fmt.Errorf("%s is of type %.60s, not Ed25519 or ECDSA P-256", listOf(fitting[:1]), fitting[0].Format),
			"use another key: ssh-keygen -t ed25519 makes one"}
	case len(usable) > 1:
		return nil, &SSHAgentError{fmt.Errorf("%d keys fit: %s", len(usable), listOf(usable)), "name one by its fingerprint"}
	}
	key, err := ssh.ParsePublicKey(usable[0].Blob)
	if err != nil {
		return nil, &SSHAgentError{fmt.Errorf("%s cannot be read", listOf(usable)), "add the key again"}
	}
	return key, nil
}

func (c *SSHAgentConfig) names(key *agent.Key) bool {
	if c.Public != nil {
		wanted, err := ssh.NewPublicKey(c.Public)
		return err == nil && bytes.Equal(wanted.Marshal(), key.Blob)
	}
	if c.Name == "" || c.Name == key.Comment || c.Name == ssh.FingerprintSHA256(key) {
		return true
	}
	parsed, _ := ssh.ParsePublicKey(key.Blob)
	plain, ok := parsed.(ssh.CryptoPublicKey)
	if !ok {
		return false
	}
	fingerprint, err := KeyFingerprint(plain.CryptoPublicKey())
	return err == nil && strings.EqualFold(c.Name, fingerprint.String())
}

// listOf names keys as ssh-add -l does.
func listOf(keys []*agent.Key) string {
	var names []string
	for _, key := range keys[:min(len(keys), namedAtMost)] {
		names = append(names, fmt.Sprintf("%s %.80q", ssh.FingerprintSHA256(key), key.Comment))
	}
	if len(keys) > namedAtMost {
		names = append(names, "and more")
	}
	return strings.Join(names, ", ")
}
