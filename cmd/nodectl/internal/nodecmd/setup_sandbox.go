package nodecmd

import (
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/devicekind"
)

// The packaged systemd unit runs the node in a sandbox, in which most of the file system is read-only and some
// directories are hidden. This file makes the configured paths writable, and rejects those that would be hidden.

// dropIn returns the text of a systemd drop-in file that adapts the packaged unit to this configuration.
func (s *setup) dropIn() string {
	// line formats one setting. It doubles each %, which systemd would read as the start of a specifier.
	line := func(setting, path string) string {
		if path == "" {
			return ""
		}
		return setting + "=" + strconv.Quote(strings.ReplaceAll(path, "%", "%%")) + "\n"
	}

	unit, service := "[Unit]\n"+line("RequiresMountsFor", s.cfg.Dir), "[Service]\n"+line("ReadWritePaths", s.cfg.Dir)
	for _, dir := range s.extraWritableDirs() { // with "-", the node starts even if the directory is missing
		service += line("ReadWritePaths", "-"+dir)
	}
	if path := s.app.Getenv("SOFTHSM2_CONF"); path != "" { // the device was checked with this variable set
		service += line("Environment", "SOFTHSM2_CONF="+path)
	}
	if s.cfg.SealSource != sealInTPM {
		unit += line("RequiresMountsFor", s.sealPath())
		service += "LoadCredentialEncrypted=\n" // an empty value clears the unit's TPM credential
	}
	return "# Written by nodectl node setup. For your own settings, use systemctl edit.\n" + unit + service
}

// extraWritableDirs returns the directories that the node writes to, other than the data directory and those that
// systemd creates for the unit.
func (s *setup) extraWritableDirs() []string {
	// Only a software device has a file. For any other device, the path is empty.
	device, _ := url.PathUnescape(devicekind.EscapedPath(s.cfg.Device))
	scratch, _ := url.PathUnescape(devicekind.EscapedPath(s.cfg.Scratch))
	paths := []string{s.cfg.Backups.Dir, s.cfg.Socket, s.cfg.PIDFile, device, scratch}
	sinks, _ := s.cfg.Sinks() // Load has already validated them
	for _, sink := range sinks {
		paths = append(paths, strings.TrimPrefix(sink.Name, "file:"))
	}

	// Replace each file with its directory. A path that does not exist counts as a file, except the backup directory.
	for i, path := range paths {
		if info, err := os.Stat(path); path != s.cfg.Backups.Dir && (err != nil || !info.IsDir()) {
			paths[i] = filepath.Dir(path)
		}
	}
	// Unset settings and audit sinks that are not files have become relative paths, and are dropped here too.
	return slices.DeleteFunc(paths, func(dir string) bool {
		return !filepath.IsAbs(dir) || dir == s.cfg.Dir || dir == serviceLogs || dir == filepath.Dir(serviceSocket)
	})
}

// hiddenBy maps each directory that systemd can hide from the service to the unit property that hides it.
var hiddenBy = map[string]string{
	"/tmp": "PrivateTmp=yes", "/var/tmp": "PrivateTmp=yes",
	"/home": "ProtectHome=yes", "/root": "ProtectHome=yes", "/run/user": "ProtectHome=yes",
}

// pathInSetting finds the absolute paths in a setting, which may be a URI with parameters or a list.
var pathInSetting = regexp.MustCompile(`(?:^|file:|soft:|=)(/[^?&#,]*)`)

// checkSandbox rejects a configured path that systemd would hide from the node. unit is the output of systemctl show.
func (s *setup) checkSandbox(unit string) error {
	for _, setting := range s.cfg.Settings() {
		for _, found := range pathInSetting.FindAllStringSubmatch(setting.Value(), -1) {
			for dir := filepath.Clean(found[1]); dir != "/"; dir = filepath.Dir(dir) {
				// systemctl prints a bind mount as SOURCE:TARGET:OPTIONS. Its target is visible to the node.
				if strings.Contains(unit, ":"+dir+":") {
					break
				}
				if property := hiddenBy[dir]; property != "" && strings.Contains(unit, property) {
					return cli.WithHint("choose a different path, for example under /srv",
						fmt.Errorf("%s: the service cannot access %s, because its systemd unit sets %s",
							setting.Name, dir, property))
				}
			}
		}
	}
	return nil
}
