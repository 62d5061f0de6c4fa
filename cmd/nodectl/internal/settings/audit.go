package settings

import (
	"net/url"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/auditsink"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// These settings list audit sinks, the destinations of audit records. A required sink must record an operation
// before it can succeed, whereas a best-effort sink never delays one.
const auditRequired, auditBestEffort = "audit-required", "audit-best-effort"

// SinkURLs returns the URLs of the required audit sinks or, if required is false, of the best-effort ones.
func (c *Config) SinkURLs(required bool) []string {
	if required {
		return splitList(c.AuditRequired)
	}
	return splitList(c.AuditBestEffort)
}

func sinkSetting(required bool) string {
	if required {
		return auditRequired
	}
	return auditBestEffort
}

// Sinks parses and validates the URLs of all audit sinks. It does not open the sinks.
func (c *Config) Sinks() (sinks []*auditsink.Sink, err error) {
	for _, required := range []bool{true, false} {
		for _, sinkURL := range c.SinkURLs(required) {
			if sinks, err = auditsink.ParseAndAppend(sinks, sinkURL, required, c.Name); err != nil {
				return nil, hints.Wrap("see docs/tasks/audit.md; write a comma inside a URL as %2C",
					usage.Errorf("%s: %v", sinkSetting(required), err))
			}
			if path, isFile := strings.CutPrefix(sinks[len(sinks)-1].Name, "file:"); isFile && c.isNodeFile(path) {
				return nil, hints.Wrap("specify another file, such as /var/log/keycustodian/audit.jsonl",
					usage.Errorf("%s: cannot write audit records to %s: the path is in the data directory, "+
						"or is used for the device or the seal secret",
						sinkSetting(required), path))
			}
		}
	}
	return sinks, nil
}

// isNodeFile reports whether path is in the data directory, or holds the seal secret or the device. Appending audit
// records to such a file could damage the node. Symbolic links are not resolved.
func (c *Config) isNodeFile(path string) bool {
	if strings.HasPrefix(path, filepath.Clean(c.Dir)+"/") || c.SealSource == "file:"+path {
		return true
	}
	// A file-backed device's URI specifies either its file, or a directory that contains the file "device". The
	// device's own seal secret may be next to that file, with the suffix ".seal".
	device, _ := url.PathUnescape(devicekind.EscapedPath(c.Device))
	isDevice := func(file string) bool {
		return file == filepath.Clean(device) || file == filepath.Join(device, "device")
	}
	return device != "" && (isDevice(path) || isDevice(strings.TrimSuffix(path, ".seal")))
}

// redactSinks replaces the sink URLs in values with the sinks' names, because a webhook's path may be a secret.
func (c *Config) redactSinks(values map[string]string) {
	names := map[string][]string{}
	sinks, _ := c.Sinks() // if any URL is invalid, no sink is shown
	for _, s := range sinks {
		names[sinkSetting(s.Required)] = append(names[sinkSetting(s.Required)], s.Name)
	}
	for _, setting := range []string{auditRequired, auditBestEffort} {
		values[setting] = strings.Join(names[setting], ", ")
	}
}
