package nodecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// loadConfig determines how and as which user the node will run (s.service), and its configuration (s.cfg). If the
// configuration file exists, it is loaded and compared with the flags. If not, a new configuration is built.
//
// The template, here and below, holds the settings of another node's file, keyed by name. --settings-from names that
// file, so that the new node can copy the settings that are not specific to one machine.
func (s *setup) loadConfig(ctx context.Context, c *cobra.Command) (err error) {
	if s.configPath, err = filepath.Abs(s.configPath); err != nil {
		return err
	}
	if s.service, err = findService(s.configPath, s.startCommand); err != nil {
		return err
	}
	template, err := s.readTemplate(ctx)
	if err != nil {
		return fmt.Errorf("--settings-from: %w", err)
	}

	s.cards = s.readCards(ctx)
	s.newConfig = s.cards != nil || cli.IsMissingOrEmpty(s.configPath)
	if s.newConfig {
		err = s.buildNewConfig(ctx, c, template)
	} else {
		err = s.loadExistingConfig(ctx, c, template)
	}
	if err != nil {
		return err
	}
	s.warnOfUncopiedSettings(c, template)
	return nil
}

// readCards returns the settings of a configuration file that nodectl device enroll --blank has created, and nil for
// any other file. A file that the environment makes valid may be that of an existing node, and also yields nil.
func (s *setup) readCards(ctx context.Context) map[string]string {
	content, err := usage.ReadFile(ctx, s.configPath, settings.MaxFile, "")
	if err != nil {
		return nil
	}
	values, err := s.cfg.Parse(content)
	if err != nil || !settings.HasOnlyCards(values) {
		return nil
	}
	if new(settings.Config).Load(ctx, &cobra.Command{}, s.app.Getenv, s.configPath) == nil {
		return nil
	}
	return values
}

// buildNewConfig fills in s.cfg from the flags, the environment, s.cards, the template and the defaults, in that order
// of precedence. It records in s.defaulted which settings fell back to a default.
func (s *setup) buildNewConfig(ctx context.Context, c *cobra.Command, template map[string]string) error {
	defaults, copied := s.defaults(), s.copiedSettings(template)
	for name, uri := range s.cards {
		copied[settings.Setting{Name: name}.EnvVar()] = uri
	}
	maps.Copy(defaults, copied)
	s.defaulted = map[string]bool{}
	for _, setting := range s.cfg.Settings() { // only the flags have set values so far
		given := cmp.Or(setting.Value(), s.app.Getenv(setting.EnvVar()), copied[setting.EnvVar()])
		s.defaulted[setting.Name] = given == ""
	}
	// The copied settings and the defaults are keyed by environment variable, and Load reads them as such variables.
	getenvOrDefault := func(name string) string { return cmp.Or(s.app.Getenv(name), defaults[name]) }
	return s.cfg.Load(ctx, c, getenvOrDefault, "" /* no file */)
}

// loadExistingConfig reads the configuration file. If the node is waiting to join, it plans an update of the file.
// Otherwise it returns an error if the file contradicts a flag, or is missing a required setting that the template has.
func (s *setup) loadExistingConfig(ctx context.Context, c *cobra.Command, template map[string]string) error {
	var existing settings.Config
	// The empty command has no flags, so that none overrides the file.
	if err := existing.Load(ctx, &cobra.Command{}, s.app.Getenv, s.configPath); err != nil {
		return err
	}
	obstacle := s.updateObstacle(&existing)
	if obstacle == "" {
		return s.planUpdate(ctx, c, existing, template)
	}
	for _, setting := range existing.Settings() {
		if flag := c.Flags().Lookup(setting.Name); flag.Changed && flag.Value.String() != setting.Value() {
			return cli.WithHint(obstacle, s.differentValueError(&existing, flag.Name))
		} else if setting.Scope == settings.Required && template[setting.Name] != "" && setting.Value() == "" {
			return cli.WithHint(obstacle,
				fmt.Errorf("%s already exists and does not set %s, which the --settings-from file sets",
					s.configPath, setting.Name))
		}
	}
	s.cfg = existing
	return nil
}

func (s *setup) differentValueError(existing *settings.Config, name string) error {
	return fmt.Errorf("%s already exists with a different value for %s: %q",
		s.configPath, name, existing.Redacted()[name])
}

// defaults returns the default settings that differ from those of nodectl run, keyed by environment variable.
func (s *setup) defaults() map[string]string {
	variable := func(name string) string { return settings.Setting{Name: name}.EnvVar() }
	defaults := map[string]string{variable("backup-dir"): serviceBackups}
	if dir := cmp.Or(s.cfg.Dir, s.app.Getenv(variable("dir"))); dir != "" {
		defaults[variable("backup-dir")] = filepath.Clean(dir) + "-backups"
	}
	if s.service.systemd {
		defaults[variable("socket")] = serviceSocket
		if settings.HasTPM() {
			defaults[variable("seal-source")] = sealInTPM
		}
	}
	return defaults
}

// writeConfig writes the configuration file if it is new. It is not world-readable: an audit sink's URL may be secret.
func (s *setup) writeConfig() error {
	if !s.newConfig {
		return nil
	}
	if s.cards != nil {
		return s.completeConfig()
	}
	content, err := s.cfg.YAML()
	if err != nil {
		return err
	}
	return s.createFile(s.configPath, content, 0o640, false /* ownedByNode */)
}

// completeConfig adds the other settings to a file that names only cards, and lets the node's user read it.
func (s *setup) completeConfig() error {
	content, err := os.ReadFile(s.configPath)
	if err != nil {
		return err
	}
	for _, setting := range s.cfg.Settings() {
		if setting.Value() == s.cards[setting.Name] {
			continue
		}
		if content, err = setting.UpdateYAML(content); err != nil {
			return fmt.Errorf("cannot update %s: %w", s.configPath, err)
		}
	}
	if s.service.user != nil { // the new file inherits the group and the mode
		if err := os.Chown(s.configPath, -1, int(s.service.user.Gid)); err != nil {
			return err
		}
		if err := os.Chmod(s.configPath, 0o640); err != nil {
			return err
		}
	}
	s.app.Infof("completing %s", s.configPath)
	return atomicfile.Write(s.configPath, content, 0o640)
}

// createFile durably writes a file that must be missing or empty. If ownedByNode is set, the node's user owns the file;
// otherwise the file is assigned to that user's group. The owner and mode are set before the content is written, so
// that a killed process leaves either a finished file or an empty one.
func (s *setup) createFile(path string, content []byte, mode os.FileMode, ownedByNode bool) error {
	cli.RemoveIfEmpty(path)
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	if ownedByNode {
		err = s.service.chownToNode(path)
	} else if err = file.Chmod(mode); err == nil && s.service.user != nil {
		err = file.Chown(-1, int(s.service.user.Gid))
	}
	if err == nil {
		_, err = file.Write(content)
	}
	// Close the file even after a failure, and remove it if any step failed.
	if err := errors.Join(err, file.Sync(), file.Close(), atomicfile.SyncDir(filepath.Dir(path))); err != nil {
		return errors.Join(err, os.Remove(path))
	}
	s.app.Infof("wrote %s", path)
	return nil
}

// hasSealedData reports whether the machine holds data that is encrypted with the node's seal secret: the node's
// identity, or the file of a software device that has no seal-source of its own.
func (s *setup) hasSealedData() bool {
	// device is the path of a software device's file, and is empty for any other device.
	device, _ := url.PathUnescape(devicekind.EscapedPath(s.cfg.Device))
	return !cli.IsMissingOrEmpty(filepath.Join(s.cfg.Dir, "identity")) ||
		(device != "" && s.deviceParameter("seal-source") == "" && !cli.IsMissingOrEmpty(device))
}
