package nodecmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// A repeated node setup applies its flags to the configuration file of a node that has not joined a cluster. It
// changes only the lines of those settings, and never removes a setting, a seal secret or a device.

// A configUpdate is a pending change of the existing configuration file.
type configUpdate struct {
	previous settings.Config
	names    []string // the settings that change
	content  []byte   // the new content of the file
}

// hasNotJoined reports whether the data directory is known to belong to a node that has never joined a cluster. A
// missing or empty directory proves nothing, because it may be a member's disk that is not mounted.
func hasNotJoined(dir string) bool {
	exists := func(name string) bool {
		_, err := os.Lstat(filepath.Join(dir, name))
		return !errors.Is(err, os.ErrNotExist)
	}
	if exists("pins") { // the operators that a node stores when it joins
		return false
	}
	if !exists("identity") { // node setup may have stopped before the node's first start
		return !cli.IsMissingOrEmpty(filepath.Join(dir, sealRecordFile))
	}
	identity, err := readIdentity(dir)
	return err == nil && identity.Node != "" && identity.Cluster == ""
}

// nodeIdentity is the part of the file "identity" in a node's data directory that node setup inspects.
type nodeIdentity struct {
	Node, Cluster string // hexadecimal IDs
	SealedKey     []byte `json:"sealed_key"` // encrypted with the seal secret, and bound to the node's ID
}

func readIdentity(dir string) (identity nodeIdentity, err error) {
	content, err := os.ReadFile(filepath.Join(dir, "identity"))
	if err == nil {
		err = json.Unmarshal(content, &identity)
	}
	return identity, err
}

// updateObstacle returns a hint that explains why node setup cannot update the existing configuration, or "" if it can.
func (s *setup) updateObstacle(existing *settings.Config) string {
	if !hasNotJoined(existing.Dir) {
		return "edit the file, and restart the node: node setup changes it only for a node that is waiting to join"
	}
	if !s.service.systemd && acceptsConnections(existing.Socket) { // only the systemd unit can be stopped from here
		return "stop the node, and repeat this command"
	}
	return ""
}

// planUpdate completes s.cfg, which holds the flags, from the existing configuration and the template. It records any
// differences from the existing configuration in s.update, and writes nothing.
func (s *setup) planUpdate(
	ctx context.Context, c *cobra.Command, existing settings.Config, template map[string]string,
) error {
	copied := s.copiedSettings(template)
	for _, setting := range existing.Settings() {
		if setting.Value() != setting.Default {
			delete(copied, setting.EnvVar()) // only a flag replaces a value that somebody has chosen
		}
	}
	getenvOrCopied := func(name string) string { return cmp.Or(s.app.Getenv(name), copied[name]) }
	if err := s.cfg.Load(ctx, c, getenvOrCopied, s.configPath); err != nil {
		return err
	}

	content, err := os.ReadFile(s.configPath)
	if err != nil {
		return err
	}
	var names []string
	for i, previous := range existing.Settings() {
		setting := s.cfg.Settings()[i]
		if setting.Value() == previous.Value() {
			continue
		}
		if isFixed(previous) {
			return cli.WithHint("repeat the command without --"+setting.Name+", which node setup cannot change",
				s.differentValueError(&existing, setting.Name))
		}
		if content, err = setting.UpdateYAML(content); err != nil {
			return cli.WithHint("edit "+setting.Name+" in the file, stop the node, and repeat this command",
				fmt.Errorf("cannot update %s: %w", s.configPath, err))
		}
		names = append(names, setting.Name)
	}
	if names != nil {
		s.update = &configUpdate{previous: existing, names: names, content: content}
	}
	return nil
}

// isFixed reports whether a setting must retain its value. The name and the directory locate the node's data and the
// copy of its seal secret. Replacing a stored seal source would leave the secret behind in the previous location.
func isFixed(previous settings.Setting) bool {
	if previous.Name == "seal-source" {
		return previous.Value() != "prompt"
	}
	return previous.Name == "name" || previous.Name == "dir"
}

// updates reports whether this run changes the named setting in the existing configuration file.
func (s *setup) updates(name string) bool {
	return s.update != nil && slices.Contains(s.update.names, name)
}

// stopForUpdate stops the systemd unit, so that the node cannot join a cluster while its settings change.
func (s *setup) stopForUpdate(ctx context.Context) error {
	if !s.service.systemd {
		return nil // updateObstacle has checked that the node is stopped
	}
	s.app.Infof("stopping %s.service to change its settings", serviceName)
	if err := systemctl(ctx, "stop", serviceName); err != nil {
		return err
	}
	if !hasNotJoined(s.cfg.Dir) {
		return cli.WithHint("start the node again: systemctl start "+serviceName,
			errors.New("the node has just joined a cluster, so its settings were not changed"))
	}
	return nil
}

// writeUpdate stores the seal secret if its source changes, and updates the drop-in file and the configuration. The
// configuration comes last, so that the same command still finds the differences after an interruption.
func (s *setup) writeUpdate(seal sealPlan) error {
	if err := s.writeSeal(seal); err != nil {
		return err
	}
	if s.service.systemd {
		if err := s.writeDropIn(); err != nil {
			return err
		}
	}
	if err := atomicfile.Write(s.configPath, s.update.content, 0o640); err != nil {
		return err
	}
	previous, current := s.update.previous.Redacted(), s.cfg.Redacted()
	var changes []string
	for _, name := range s.update.names {
		changes = append(changes, fmt.Sprintf("%s from %q to %q", name, previous[name], current[name]))
	}
	s.app.Infof("updated %s: %s", s.configPath, strings.Join(changes, ", "))
	return nil
}
