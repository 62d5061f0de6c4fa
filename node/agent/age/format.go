package age

import (
	"errors"

	"filippo.io/age/plugin"

	"github.com/keycustodian/keycustodian/node/agent/internal/keyname"
)

// PluginName is the NAME in age-plugin-NAME, the program that age starts for our identities.
const PluginName = "keycustodian"

// identityVersion is the first byte of an identity's data. The key's name follows.
const identityVersion = 1

// FormatIdentity returns the identity for a key's name, as it is written in age's identity
// files.
func FormatIdentity(key string) string {
	return plugin.EncodeIdentity(PluginName, append([]byte{identityVersion}, key...))
}

// ParseIdentity returns the key's name from an identity's data, as age gives it to plugins.
func ParseIdentity(data []byte) (key string, err error) {
	if len(data) == 0 || data[0] != identityVersion {
		return "", errors.New("age: this identity was made for another version of the plugin")
	}
	if key = string(data[1:]); !keyname.Valid(key) {
		return "", errors.New("age: this identity does not contain a key's name")
	}
	return key, nil
}
