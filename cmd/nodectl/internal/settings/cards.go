package settings

import (
	"errors"
	"io/fs"
	"os"
	"slices"
)

// The name and the paths of an installed node: see docs/examples/keycustodian.service.
const (
	ServiceName   = "keycustodian" // names both the systemd unit and its user
	ServiceConfig = "/etc/keycustodian/config.yaml"
	DefaultDir    = "/var/lib/keycustodian"
)

// ScratchInMemory is the value of the scratch setting with which a node checks new DKEK shares in its own memory.
const ScratchInMemory = "memory"

// HasScratchDevice reports whether the scratch setting is the URI of a device.
func (c *Config) HasScratchDevice() bool { return c.Scratch != "" && c.Scratch != ScratchInMemory }

// HasOnlyCards reports whether the values of a configuration file are no more than nodectl device enroll --blank writes
// for a node that is not set up yet. nodectl node setup completes such a file.
func HasOnlyCards(values map[string]string) bool {
	for name := range values {
		if name != "device" && name != "scratch" {
			return false
		}
	}
	return true
}

// FileWithSetting returns the content that the configuration file at path has once the named setting is set to value.
// It preserves all other text, as [Setting.UpdateYAML] does, and writes nothing. The file may be missing or empty.
func FileWithSetting(path, name, value string) ([]byte, error) {
	content, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var c Config
	all := c.Settings()
	setting := all[slices.IndexFunc(all, func(s Setting) bool { return s.Name == name })]
	*setting.value = value
	if len(content) == 0 {
		return c.YAML()
	}
	return setting.UpdateYAML(content)
}
