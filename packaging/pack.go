package main

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/goreleaser/nfpm/v2"
	_ "github.com/goreleaser/nfpm/v2/deb"
	"github.com/goreleaser/nfpm/v2/files"
	_ "github.com/goreleaser/nfpm/v2/rpm"
)

const homepage = "https://github.com/keycustodian/keycustodian"

// pack writes the artefacts of a build to the directory out, and continues if one of them fails. generatedDir contains
// the man pages and completion scripts. The variant with the hardware drivers has no tar.gz archive.
func (b *build) pack(out, generatedDir string) error {
	var debErr, rpmErr, archiveErr, imageErr error
	sbomErr := b.writeSBOM(filepath.Join(out, b.fileName()+".cdx.json"))
	if b.system == "linux" {
		debErr = b.writePackage(out, "deb", generatedDir)
		rpmErr = b.writePackage(out, "rpm", generatedDir)
		imageErr = b.writeImage(out)
	}
	if !b.hardware {
		archiveErr = b.writeArchive(out, generatedDir)
	}
	return errors.Join(sbomErr, debErr, rpmErr, archiveErr, imageErr)
}

// writePackage writes a package in the given format, "deb" or "rpm", to the directory out.
func (b *build) writePackage(out, format, generatedDir string) error {
	info := nfpm.WithDefaults(&nfpm.Info{
		Name: b.name, Arch: b.arch, Platform: "linux",
		Version: b.version, VersionSchema: "none", Release: revision, MTime: b.time,
		Section: "admin", Priority: "optional", License: licenceOf(b.parts),
		Maintainer: maintainer, Homepage: homepage, DisableGlobbing: true,
		Description: "replicated cluster that keeps private keys in HSMs\n" +
			"nodectl runs a node, and is the command-line tool for operators and clients.",
	})
	if b.uncompressed {
		info.Deb.Compression = "none"
	}
	info.RPM.BuildHost = "localhost" // The default is this machine's host name.
	info.RPM.Summary = "replicated cluster that keeps private keys in HSMs"
	if err := b.setRelations(info, format); err != nil {
		return err
	}

	// nfpm reads the contents from disk, so they are staged in a temporary directory.
	stage, err := os.MkdirTemp("", "package")
	if err != nil {
		return err
	}
	defer os.RemoveAll(stage)
	all, err := b.contents(generatedDir, format)
	if err != nil {
		return err
	}
	for i, f := range all {
		source := filepath.Join(stage, fmt.Sprint(i))
		if err := os.WriteFile(source, f.content, 0o600); err != nil {
			return err
		}
		kind := files.TypeFile
		if format == "rpm" && slices.Contains([]string{b.doc("LICENSE"), b.doc("NOTICE"), b.doc(noticesFile)}, f.path) {
			kind = files.TypeRPMLicense
		}
		info.Contents = append(info.Contents, &files.Content{Source: source, Destination: "/usr/" + f.path, Type: kind,
			FileInfo: &files.ContentFileInfo{Owner: "root", Group: "root", Mode: f.mode, MTime: b.time}})
	}
	info.Contents = append(info.Contents, &files.Content{Destination: "/etc/keycustodian", Type: files.TypeDir,
		FileInfo: &files.ContentFileInfo{Owner: "root", Group: "root", Mode: 0o755, MTime: b.time}})
	if err := addScripts(info, format, stage); err != nil {
		return err
	}

	if err := nfpm.PrepareForPackager(info, format); err != nil {
		return err
	}
	packager, err := nfpm.Get(format)
	if err != nil {
		return err
	}
	return createFile(filepath.Join(out, packager.ConventionalFileName(info)), func(w io.Writer) error {
		return packager.Package(info, w)
	})
}

// setRelations sets the package's dependencies, and its conflict with the other variant.
func (b *build) setRelations(info *nfpm.Info, format string) error {
	other := "keycustodian-hardware"
	if b.hardware {
		other = "keycustodian"
		info.Provides = []string{"keycustodian"}
	}
	info.Conflicts, info.Replaces = []string{other}, []string{other}

	glibcVersion, err := minGlibcVersion(b.program("nodectl")) // "" for a statically linked program
	if err != nil {
		return err
	}
	if format == "rpm" {
		info.Replaces = nil // In RPM this means Obsoletes, so every upgrade would switch to this variant.
		info.Depends = []string{"shadow-utils"}
		if b.hardware {
			info.Depends = append(info.Depends, "pcsc-lite-libs")
		}
		if glibcVersion != "" {
			info.Depends = append(info.Depends, "glibc >= "+glibcVersion)
		}
		info.Recommends = []string{"tpm2-tss"}
		return nil
	}

	info.Depends, info.Recommends = []string{"passwd"}, []string{"tpm2-tools"}
	if b.hardware {
		info.Depends = append(info.Depends, "libpcsclite1")
		info.Recommends = append(info.Recommends, "pcscd")
	}
	if glibcVersion != "" {
		info.Depends = append(info.Depends, "libc6 (>= "+glibcVersion+")")
	}
	return nil
}

// writeArchive writes a tar.gz archive whose top directory has the layout of /usr/local.
func (b *build) writeArchive(out, generatedDir string) error {
	all, err := b.contents(generatedDir, "tar")
	if err != nil {
		return err
	}
	name := b.fileName()
	return createFile(filepath.Join(out, name+".tar.gz"), func(w io.Writer) error {
		packed := b.compressor(w)
		return errors.Join(b.writeTar(packed, name+"/", all), packed.Close())
	})
}

func (b *build) compressor(w io.Writer) io.WriteCloser {
	level := gzip.DefaultCompression
	if b.uncompressed {
		level = gzip.NoCompression
	}
	packed, _ := gzip.NewWriterLevel(w, level) // Only an invalid level is an error.
	return packed
}

// writeTar writes files and directories as a tar stream, prepending prefix to each path.
func (b *build) writeTar(w io.Writer, prefix string, all []file) error {
	archive := tar.NewWriter(w)
	for _, f := range all {
		header := &tar.Header{
			Typeflag: tar.TypeReg, Name: prefix + f.path, Size: int64(len(f.content)),
			Mode: int64(f.mode.Perm()), ModTime: b.time, Uname: "root", Gname: "root",
		}
		if f.mode.IsDir() {
			header.Typeflag, header.Name = tar.TypeDir, header.Name+"/"
		}
		if f.mode == nodeDirMode { // This mode marks the directories of a container image that the node writes to.
			header.Uid, header.Gid, header.Uname, header.Gname = imageUser, imageUser, "", ""
		}
		if err := archive.WriteHeader(header); err != nil {
			return err
		}
		if _, err := archive.Write(f.content); err != nil {
			return err
		}
	}
	return archive.Close()
}

func createFile(path string, write func(io.Writer) error) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(write(f), f.Close())
}
