package main

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/goreleaser/nfpm/v2"
	_ "github.com/goreleaser/nfpm/v2/deb"
	"github.com/goreleaser/nfpm/v2/files"
	_ "github.com/goreleaser/nfpm/v2/rpm"
)

// pack writes all that is made of a build.
func (b *build) pack(out, generated string) error {
	err := errors.Join(b.write(out, "deb", generated), b.write(out, "rpm", generated), b.writeModules(out))
	if !b.hardware {
		err = errors.Join(err, b.writeArchive(out, generated))
	}
	return err
}

// write writes a package for a package manager.
func (b *build) write(out, format, generated string) error {
	info := nfpm.WithDefaults(&nfpm.Info{
		Name: b.name, Arch: b.arch, Platform: "linux", Version: b.version, VersionSchema: "none", Release: "1", MTime: b.time,
		Section: "admin", Priority: "optional", License: "Apache-2.0",
		Maintainer: "keycustodian <https://github.com/keycustodian/keycustodian>",
		Homepage:   "https://github.com/keycustodian/keycustodian", DisableGlobbing: true,
		Description: "replicated cluster that keeps private keys in HSMs\nnodectl runs a node, and is the tool of its operators and clients.",
	})
	info.RPM.BuildHost = "localhost" // else the name of this machine
	info.RPM.Summary = "replicated cluster that keeps private keys in HSMs"
	if err := b.relations(info, format); err != nil {
		return err
	}
	stage, err := os.MkdirTemp("", "package")
	if err != nil {
		return err
	}
	defer os.RemoveAll(stage)
	all, err := b.contents(generated, false)
	if err != nil {
		return err
	}
	for i, f := range all {
		source := filepath.Join(stage, fmt.Sprint(i))
		if err := os.WriteFile(source, f.content, 0o600); err != nil {
			return err
		}
		info.Contents = append(info.Contents, &files.Content{Source: source, Destination: "/usr/" + f.path,
			FileInfo: &files.ContentFileInfo{Owner: "root", Group: "root", Mode: f.mode, MTime: b.time}})
	}
	info.Contents = append(info.Contents, &files.Content{Destination: "/etc/keycustodian", Type: files.TypeDir,
		FileInfo: &files.ContentFileInfo{Owner: "root", Group: "root", Mode: 0o755, MTime: b.time}})
	info.Scripts = nfpm.Scripts{PostInstall: "scripts/postinst.sh", PreRemove: "scripts/prerm.sh", PostRemove: "scripts/postrm.sh"}
	if err := nfpm.PrepareForPackager(info, format); err != nil {
		return err
	}
	packager, err := nfpm.Get(format)
	if err != nil {
		return err
	}
	return create(filepath.Join(out, packager.ConventionalFileName(info)), func(w io.Writer) error { return packager.Package(info, w) })
}

// relations names the packages that are needed, and the one that this one takes the place of.
func (b *build) relations(info *nfpm.Info, format string) error {
	other := "keycustodian-hardware"
	if b.hardware {
		other = "keycustodian"
		info.Provides = []string{"keycustodian"}
	}
	info.Conflicts, info.Replaces = []string{other}, []string{other}
	library, err := glibc(b.program("nodectl"))
	if err != nil {
		return err
	}
	if format == "rpm" {
		info.Replaces = nil // there it would mean that every upgrade brings this package
		info.Depends = []string{"shadow-utils"}
		if b.hardware {
			info.Depends = append(info.Depends, "pcsc-lite-libs")
		}
		if library != "" {
			info.Depends = append(info.Depends, "glibc >= "+library)
		}
		info.Recommends = []string{"tpm2-tss"}
		return nil
	}
	info.Depends, info.Recommends = []string{"passwd"}, []string{"tpm2-tools"}
	if b.hardware {
		info.Depends = append(info.Depends, "libpcsclite1")
		info.Recommends = append(info.Recommends, "pcscd")
	}
	if library != "" {
		info.Depends = append(info.Depends, "libc6 (>= "+library+")")
	}
	return nil
}

// writeArchive writes an archive whose folder has the layout of /usr/local.
func (b *build) writeArchive(out, generated string) error {
	all, err := b.contents(generated, true)
	if err != nil {
		return err
	}
	name := fmt.Sprintf("%s-%s-linux-%s", b.name, strings.ReplaceAll(b.version, "~", "-"), b.arch)
	return create(filepath.Join(out, name+".tar.gz"), func(w io.Writer) error {
		packed := gzip.NewWriter(w)
		archive := tar.NewWriter(packed)
		for _, f := range all {
			header := &tar.Header{
				Typeflag: tar.TypeReg, Name: name + "/" + f.path, Size: int64(len(f.content)),
				Mode: int64(f.mode), ModTime: b.time, Uname: "root", Gname: "root",
			}
			if err := archive.WriteHeader(header); err != nil {
				return err
			}
			if _, err := archive.Write(f.content); err != nil {
				return err
			}
		}
		return errors.Join(archive.Close(), packed.Close())
	})
}

func create(path string, write func(io.Writer) error) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(write(f), f.Close())
}
