package devicecmd

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"io"
	"math/big"
	"net/url"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// readNodeConfig sets b.dir, and reads the --config file if it exists. It does not validate the settings, because node
// setup may not have completed them yet.
func (b *blankCmd) readNodeConfig(ctx context.Context) error {
	path, err := filepath.Abs(cmp.Or(b.configPath, b.recordPath))
	if err != nil {
		return err
	}
	b.dir = filepath.Dir(path)
	if b.configPath == "" {
		return nil
	}
	b.nodeConfig, b.configPath = path, "" // Open must not open the device that the file names
	if cli.IsMissingOrEmpty(path) {
		return nil
	}
	const hint = "correct the file, or pass the node's config.yaml with --config"
	content, err := usage.ReadFile(ctx, path, settings.MaxFile, hint)
	if err != nil {
		return err
	}
	if b.configured, err = b.cfg.Parse(content); err != nil {
		return cli.WithHint(hint, fmt.Errorf("%s: %w", path, err))
	}
	return nil
}

// cardFile returns the path of one of a card's files. The name includes the serial number, so that a replacement card
// does not disturb the files of the card that the node still uses.
func (b *blankCmd) cardFile(serial, extension string) string {
	return b.roleFile(b.role, serial, extension)
}

func (b *blankCmd) roleFile(role, serial, extension string) string {
	return filepath.Join(b.dir, role+"-"+url.PathEscape(serial)+extension)
}

func (b *blankCmd) enrolmentPath(serial string) string {
	return cmp.Or(b.recordPath, b.cardFile(serial, ".json"))
}

// nodeURI returns the URI through which a node finds the card and its files.
func (b *blankCmd) nodeURI(serial string) string {
	base, query, _ := strings.Cut(b.cfg.Device, "?")
	parameters := "pin-source=" + escapePath(b.PIN)
	if b.role == roleScratch {
		parameters += "&so-pin-source=" + escapePath("file:"+b.cardFile(serial, ".so-pin"))
	}
	parameters += "&enrolment=" + escapePath(filepath.Join(b.dir, filepath.Base(b.recordPath)))
	return strings.TrimSuffix(base+"?"+parameters+"&"+query, "&")
}

// escapePath encodes the characters that have a special meaning in a parameter of a device's URI.
var escapePath = strings.NewReplacer("%", "%25", "&", "%26", ";", "%3B", "#", "%23", "?", "%3F", " ", "%20").Replace

// absoluteSource returns a PIN source that does not depend on the working directory.
func absoluteSource(source string) string {
	path, isFile := strings.CutPrefix(source, "file:")
	if absolute, err := filepath.Abs(path); isFile && err == nil {
		return "file:" + absolute
	}
	return source
}

// checkCanStore returns an error if the result could not be stored, so that the command fails before it erases a card.
// isSpare means that the card is a spare that is to become the device.
func (b *blankCmd) checkCanStore(serial string, isSpare bool) error {
	role := b.configuredRole(serial)
	if role != "" && role != b.role && !isSpare {
		return cli.WithHint("use another card", fmt.Errorf("card %s is the %s in %s", serial, role, b.nodeConfig))
	}
	if err := cli.CheckWritable(b.recordPath); err != nil {
		return cli.WithHint("run the command as root, and create the directory if it is missing", err)
	}
	if b.nodeConfig == "" {
		return nil
	}
	changes := map[string]string{b.role: b.nodeURI(serial)}
	if isSpare && role == roleScratch {
		changes[roleScratch] = ""
	}
	for name, value := range changes {
		if _, err := settings.FileWithSetting(b.nodeConfig, name, value); err != nil {
			return cli.WithHint("write "+name+" on one line, without quotes or a comment, and repeat the command",
				fmt.Errorf("cannot update %s: %w", b.nodeConfig, err))
		}
	}
	return cli.CheckWritable(b.nodeConfig)
}

// checkPINFiles returns an error if the file of an initialised card's SO-PIN is missing, or a PIN's file is unusable.
func (b *blankCmd) checkPINFiles(ctx context.Context, card DeviceSummary) error {
	if path, isFile := strings.CutPrefix(b.soPINSource, "file:"); isFile && cli.IsMissingOrEmpty(path) {
		return cli.WithHint("mount the disk, or pass the card's current SO-PIN with --so-pin-source file:PATH. "+
			"If the disk was not mounted when the SO-PIN was written, unmount it and look beneath the mount point",
			fmt.Errorf("%s %s is already initialised, but its SO-PIN's file %s is missing",
				card.Kind, card.Serial, secret.RedactPath(path)))
	}
	for what, source := range map[string]string{"SO-PIN": b.soPINSource, "PIN": b.PIN} {
		path, isFile := strings.CutPrefix(source, "file:")
		if info, err := os.Stat(path); !isFile || err != nil || info.Size() == 0 {
			continue // a prompt or a pipe can be read only once, and storePINs creates a missing file
		}
		pin, err := b.readPIN(ctx, source, nil /* fallback */, what)
		if err != nil {
			return err
		}
		pin.Wipe()
	}
	return nil
}

// checkNewSOPINPath returns an error if the SO-PIN of the node's device would be generated on the node's own disk.
func (b *blankCmd) checkNewSOPINPath() error {
	path, isFile := strings.CutPrefix(b.soPINSource, "file:")
	if b.role != roleDevice || !isFile || !cli.IsMissingOrEmpty(path) {
		return nil
	}
	return settings.CheckRemovable("SO-PIN", path, b.dir, b.dataDir())
}

// storePINs durably creates the files of the SO-PIN and the PIN, unless they exist, and lets the node read those that
// it needs.
func (b *blankCmd) storePINs() error {
	if soPINPath, isFile := strings.CutPrefix(b.soPINSource, "file:"); isFile {
		if err := b.createPINFile(soPINPath, "SO-PIN", generateSOPIN()); err != nil {
			return err
		}
	}
	pinPath := strings.TrimPrefix(b.PIN, "file:")
	if err := b.createPINFile(pinPath, "PIN", generatePIN()); err != nil {
		return err
	}
	return b.chownToNode(pinPath)
}

// generatePIN returns 15 random decimal digits.
func generatePIN() []byte {
	pin := make([]byte, 15)
	for i := range pin {
		digit, _ := rand.Int(rand.Reader, big.NewInt(10)) // rand.Reader never fails
		pin[i] = '0' + byte(digit.Int64())
	}
	return pin
}

// generateSOPIN returns 16 random hexadecimal digits.
func generateSOPIN() (soPIN []byte) {
	random := secret.Random(8)
	defer random.Wipe()
	random.With(func(p []byte) { soPIN = hex.AppendEncode(nil, p) })
	return soPIN
}

// createPINFile writes pin to path, unless that file already has content. It wipes pin.
func (b *blankCmd) createPINFile(path, what string, pin []byte) error {
	defer secret.Wipe(pin)
	cli.RemoveIfEmpty(path) // a killed run may have left an empty file
	if exists(path) {
		b.App.Infof("using the existing %s in %s", what, secret.RedactPath(path))
		return nil
	}
	if err := secret.WriteNewFile(path, pin, 0o600); err != nil {
		return cli.WithHint("the card was not changed: mount or create the directory, and repeat the command",
			fmt.Errorf("cannot store the %s: %w", what, secret.RedactPathError(err, secret.RedactPath)))
	}
	b.App.Infof("wrote a new %s to %s", what, secret.RedactPath(path))
	return nil
}

// chownToNode makes the node's user the owner of a file, if the caller is root. That user is the owner of the data
// directory, or the service's account if the directory does not exist yet.
func (b *blankCmd) chownToNode(path string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	if info, err := os.Stat(b.configured["dir"]); err == nil {
		return os.Lchown(path, atomicfile.OwnerOf(info).User, -1)
	}
	account, err := user.Lookup(settings.ServiceName)
	if err != nil || b.dir != filepath.Dir(settings.ServiceConfig) {
		return nil // node setup runs such a node as the current user
	}
	uid, err := strconv.Atoi(account.Uid)
	if err != nil {
		return err
	}
	return os.Lchown(path, uid, -1)
}

// storeResult writes the enrolment, and then the card's URI to the --config file.
func (b *blankCmd) storeResult(record enrol.Record) error {
	if err := record.Write(b.recordPath); err != nil {
		return err
	}
	if err := b.chownToNode(b.recordPath); err != nil || b.nodeConfig == "" {
		return err
	}
	uri := b.nodeURI(record.Serial)
	content, err := settings.FileWithSetting(b.nodeConfig, b.role, uri) // it may have changed during the test
	if err != nil {
		return fmt.Errorf("cannot update %s: %w", b.nodeConfig, err)
	}
	if err := atomicfile.Write(b.nodeConfig, content, 0o640); err != nil {
		return err
	}
	b.App.Infof("set %s in %s", b.role, b.nodeConfig)
	if previous := b.configured[b.role]; previous != "" && previous != uri {
		b.App.Infof("to undo this, restore the previous setting: %s: %s", b.role, drivers.Redact(previous))
	}
	return nil
}

// printResult prints the enrolment, the card's URI and the commands to run next.
func (b *blankCmd) printResult(uri string) error {
	record, err := enrol.Load(b.recordPath)
	if err != nil {
		return err
	}
	result := struct {
		URI       string       `json:"uri"`
		Enrolment enrol.Record `json:"enrolment"`
		Next      []string     `json:"next"`
	}{uri, record, b.nextCommands(record.Serial)}
	if err := b.App.PrintResult(result, func(w io.Writer) { printRecord(w, record) }); err != nil {
		return err
	}
	b.App.Infof("card %s is ready, and has no DKEK. Its URI is %s", record.Serial, result.URI)
	if b.role == roleDevice {
		b.App.Infof("store the SO-PIN away from all nodes: without it, the card can never be initialised again")
	}
	if b.role == roleDevice && b.isMember() {
		b.App.Infof("the node switches to this card when it next starts, and then has no keys until device replace")
	}
	if b.role == roleDevice && !b.isMember() && b.configured[roleScratch] == "" {
		b.App.Infof("add --scratch memory to the next command, or first prepare a spare card with --blank=scratch")
	}
	b.App.Infof("next, replacing any words in capitals:")
	for _, command := range result.Next {
		fmt.Fprintln(b.App.Err, "  "+command)
	}
	return nil
}

// nextCommands returns the commands that put the card into use.
func (b *blankCmd) nextCommands(serial string) []string {
	soPINSource := words.ShellQuote(absoluteSource(b.soPINSource))
	if !b.isMember() {
		setup := "nodectl node setup --name NAME --listen HOST:7400 --seal-copy DIR --operator FILE --operator FILE"
		if b.nodeConfig == "" {
			setup += " --" + b.role + " " + words.ShellQuote(b.nodeURI(serial))
		} else if b.nodeConfig != settings.ServiceConfig {
			setup += " --config " + words.ShellQuote(b.nodeConfig)
		}
		if b.role == roleDevice {
			setup += " --so-pin-source " + soPINSource
		}
		if settings.HasOnlyCards(b.configured) {
			return []string{setup}
		}
		return []string{"systemctl stop " + settings.ServiceName, setup}
	}
	restart := "systemctl restart " + settings.ServiceName
	if b.role == roleScratch {
		return []string{restart}
	}
	socket := cmp.Or(b.configured["socket"], filepath.Join(b.dataDir(), "socket"))
	atSocket := "nodectl --addr " + words.ShellQuote("unix:"+socket)
	commands := []string{restart}
	if b.configured["seal-source"] == "prompt" {
		commands = append(commands, atSocket+" seal enter")
	}
	return append(commands,
		atSocket+" device enter so-pin --source "+soPINSource,
		"nodectl device replace --node "+cmp.Or(b.configured["name"], "NAME")+" --reason 'new card'"+
			"   # an operator")
}

func (b *blankCmd) dataDir() string { return cmp.Or(b.configured["dir"], settings.DefaultDir) }

// isMember reports whether the configured node has joined a cluster, at which point it stores the pinned operators.
func (b *blankCmd) isMember() bool {
	return !settings.HasOnlyCards(b.configured) && exists(filepath.Join(b.dataDir(), "pins"))
}
