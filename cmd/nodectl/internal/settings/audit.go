package settings

import (
	"net/url"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/auditsink"
	"github.com/keycustodian/keycustodian/internal/devicekind"
)

// The settings that name audit sinks.
const auditRequired, auditBestEffort = "audit-required", "audit-best-effort"

// SinkURLs returns the URLs of the required audit sinks, or of the others.
func (c *Config) SinkURLs(required bool) []string {
	list := c.AuditBestEffort
	if required {
		list = c.AuditRequired
	}
	if list == "" {
		return nil
	}
	urls := strings.Split(list, ",")
	for i := range urls {
		urls[i] = strings.TrimSpace(urls[i])
	}
	return urls
}

func sinkSetting(required bool) string {
	if required {
		return auditRequired
	}
	return auditBestEffort
}

// Sinks returns all audit sinks, none of them opened.
func (c *Config) Sinks() (sinks []*auditsink.Sink, err error) {
	for _, required := range []bool{true, false} {
		for _, url := range c.SinkURLs(required) {
			if sinks, err = auditsink.ParseAndAppend(sinks, url, required, c.Name); err != nil {
				return nil, cli.WithHint("see docs/tasks/audit.md; a comma in a URL is written as %2C", cli.UsageErrorf("%s: %v", sinkSetting(required), err))
			}
			if path, isFile := strings.CutPrefix(sinks[len(sinks)-1].Name, "file:"); isFile && c.isNodeFile(path) {
				return nil, cli.WithHint("name a file elsewhere, such as /var/log/keycustodian/audit.jsonl",
					cli.UsageErrorf("%s: %s is in the data folder, or is a file of the device or the seal secret", sinkSetting(required), path))
			}
		}
	}
	return sinks, nil
}

// isNodeFile reports whether records at the end of a file could damage the node.
func (c *Config) isNodeFile(path string) bool {
	if strings.HasPrefix(path, filepath.Clean(c.Dir)+"/") || c.SealSource == "file:"+path {
		return true
	}
	// The URI names the device's file or its folder. The device's own seal secret may lie beside the file.
	device, _ := url.PathUnescape(devicekind.EscapedPath(c.Device))
	isDevice := func(file string) bool {
		return file == filepath.Clean(device) || file == filepath.Join(device, "device")
	}
	return device != "" && (isDevice(path) || isDevice(strings.TrimSuffix(path, ".seal")))
}

// redactSinks replaces the URLs of sinks by their names: the path of a webhook may be a secret.
func (c *Config) redactSinks(values map[string]string) {
	names := map[string][]string{}
	sinks, _ := c.Sinks() // nothing is shown of a URL that cannot be read
	for _, s := range sinks {
		names[sinkSetting(s.Required)] = append(names[sinkSetting(s.Required)], s.Name)
	}
	for _, setting := range []string{auditRequired, auditBestEffort} {
		values[setting] = strings.Join(names[setting], ", ")
	}
}
