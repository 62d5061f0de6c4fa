package nodecmd

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

// With --settings-from, another node's configuration is the template for a new one. A setting's scope determines
// whether it is copied: PerNode settings never are, Preferred settings are if possible, and Required settings always.

// readTemplate returns the settings in the --settings-from file, keyed by name, or nil without that flag.
//
// Extra listeners on the template's main host move to this node's host. For example, if listen changes from
// 10.0.0.1:7400 to 10.0.0.4:7400, then api-listen changes from 10.0.0.1:7401 to 10.0.0.4:7401.
func (s *setup) readTemplate(ctx context.Context) (map[string]string, error) {
	if s.settingsFrom == "" {
		return nil, nil
	}
	const hint = "pass an unaltered copy of another node's config.yaml"
	content, err := usage.ReadFile(ctx, s.settingsFrom, settings.MaxFile, hint)
	if err != nil {
		return nil, err
	}
	template, err := s.cfg.Parse(content)
	if err != nil {
		return nil, cli.WithHint(cmp.Or(s.app.HintFor(err), hint), err)
	}

	listen := s.cfg.Listen
	if listen == "" { // s.cfg holds only the flags so far
		listen = s.app.Getenv("KEYCUSTODIAN_LISTEN")
	}
	ownHost, _, _ := net.SplitHostPort(listen)
	templateHost, _, _ := net.SplitHostPort(template["listen"])
	for name, value := range template {
		host, port, _ := net.SplitHostPort(value)
		onTemplateHost := isExtraListener(name) && host != "" && host == templateHost
		if onTemplateHost && ownHost != "" {
			template[name] = net.JoinHostPort(ownHost, port)
		}
	}
	return template, nil
}

// isExtraListener reports whether a setting is a listening address other than the main one, for example api-listen.
func isExtraListener(name string) bool { return strings.HasSuffix(name, "-listen") }

// copiedSettings returns the settings that a new configuration inherits from template, keyed by environment variable.
func (s *setup) copiedSettings(template map[string]string) map[string]string {
	copied := map[string]string{}
	for _, setting := range s.cfg.Settings() {
		value := template[setting.Name]
		namesNoResource := setting.Name == "scratch" && value == settings.ScratchInMemory
		if value == "" || (setting.Scope == settings.PerNode && !namesNoResource) {
			continue
		}
		if setting.Scope == settings.Preferred && isExtraListener(setting.Name) && !canListen(value) {
			continue // the address belongs to the other machine, or both nodes run on this one
		}
		copied[setting.EnvVar()] = value
	}
	return copied
}

func canListen(address string) bool {
	listener, err := net.Listen("tcp", address)
	if err == nil {
		listener.Close()
	}
	return err == nil
}

// warnOfUncopiedSettings warns of the settings for which template has a non-empty value that differs from this node's,
// unless a flag has set them.
func (s *setup) warnOfUncopiedSettings(c *cobra.Command, template map[string]string) {
	var names []string
	for _, setting := range s.cfg.Settings() {
		value := strings.TrimSpace(template[setting.Name])
		if value != "" && value != setting.Value() && !c.Flags().Changed(setting.Name) {
			names = append(names, setting.Name)
		}
	}
	if len(names) > 0 {
		s.app.Infof("warning: these settings were not copied from %s: %s. If this node needs them, set them in %s",
			s.settingsFrom, strings.Join(names, ", "), s.configPath)
	}
}

// checkRunningSettings compares the configuration with the settings that the running node was started with.
//
// It returns an error if a node that is not a member yet runs without a configured value, because the node would enter
// the cluster without it. Other differences are warnings: a member's restart has to be planned, and a service manager
// may add settings of its own.
//
// Without a configuration file, as in a container, only the settings that the user specified are compared. The others
// are marked in s.defaulted: they hold the defaults of the setup command, which are not those of the running node.
func (s *setup) checkRunningSettings(status api.Status) error {
	// Values can contain secrets, so the node reports only a digest of each, keyed by the setting's name.
	running, configured := status.Node.SettingDigests, s.cfg.Digests()
	if running == nil {
		s.app.Infof("warning: the running node does not report its settings, so they were not checked. "+
			"If you have changed %s since the node started, restart the node", s.configPath)
		return nil
	}

	var names []string
	var valueIgnored bool // the node runs without a configured value that is not a default
	for _, setting := range s.cfg.Settings() {
		if setting.Name == "socket" {
			continue // the node has responded on it, although its own container may use another path
		}
		if running[setting.Name] == configured[setting.Name] || s.defaulted[setting.Name] {
			continue
		}
		names = append(names, setting.Name)
		// The device's default depends on the data directory, so it needs a comparison of its own.
		isDefault := setting.Value() == setting.Default || setting.Value() == s.cfg.DefaultDevice()
		valueIgnored = valueIgnored || !isDefault
	}
	if len(names) == 0 {
		return nil
	}

	err := fmt.Errorf("the running node's settings differ from the configuration: %s", strings.Join(names, ", "))
	isMember := status.Cluster.ID != ""
	if !valueIgnored || isMember {
		s.app.Infof("warning: %v. Restart the node to apply %s", err, s.configPath)
		return nil
	}
	return cli.WithHint(
		"stop the node (under systemd: systemctl stop "+serviceName+"), and repeat this command; if the "+
			"difference remains, check the service's flags and KEYCUSTODIAN_ variables, which override the file", err)
}
