package age

import (
	"errors"

	"filippo.io/age/plugin"

	"github.com/keycustodian/keycustodian/node/custodian"
)

// PluginName is the NAME in age-plugin-NAME, the program that age runs for keycustodian identities.
const PluginName = "keycustodian"

// identityVersion is the first byte of an identity's data. The key's name follows.
const identityVersion = 1

// FormatIdentity encodes a key name as a plugin identity, in the form used in age identity files.
// The identity contains no secret.
func FormatIdentity(key string) string {
	return plugin.EncodeIdentity(PluginName, append([]byte{identityVersion}, key...))
}

// ParseIdentity returns the key name in data, the decoded identity that age passes to a plugin.
func ParseIdentity(data []byte) (key string, err error) {
	if len(data) == 0 || data[0] != identityVersion {
		return "", errors.New("age: the identity was created for another version of the plugin: " +
			"create the identity again with age-plugin-keycustodian KEY")
	}
	if key = string(data[1:]); !custodian.IsKeyName(key) {
		return "", errors.New("age: invalid identity: it does not contain a valid key name; " +
			"create the identity again with age-plugin-keycustodian KEY")
	}
	return key, nil
}
