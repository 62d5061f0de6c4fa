package main

import (
	"debug/buildinfo"
	"io"
	"slices"
	"strings"
	"time"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

// writeSBOM writes a software bill of materials in CycloneDX format to path. It lists the build's parts with their
// versions and licences.
func (b *build) writeSBOM(path string) error {
	info, err := buildinfo.ReadFile(b.program("nodectl"))
	if err != nil {
		return err
	}

	bom := cdx.NewBOM()
	main := component(&part{path: info.Main.Path, version: info.Main.Version, licences: []string{ownLicence}})
	main.Type = cdx.ComponentTypeApplication
	var components []cdx.Component
	for _, p := range b.parts {
		if p.isMainModule { // Third-party files inside keycustodian add their licences to the main component.
			main.Licenses = licenceChoices(append([]string{ownLicence}, p.licences...))
		} else {
			components = append(components, component(p))
		}
	}

	bom.Metadata = &cdx.Metadata{Timestamp: b.time.UTC().Format(time.RFC3339), Component: &main}
	bom.Components = &components
	return createFile(path, func(w io.Writer) error {
		return cdx.NewBOMEncoder(w, cdx.BOMFileFormatJSON).SetPretty(true).Encode(bom)
	})
}

func component(p *part) cdx.Component {
	versioned := p.path + "@" + strings.ReplaceAll(p.version, "+", "%2B")
	url := "pkg:golang/" + versioned
	if p.isDebianPackage() {
		url = "pkg:deb/" + p.distribution + "/" + versioned + "?arch=" + p.arch
	}
	// licensedDirs is set if only separately licensed subdirectories of the module are used. A package URL can name
	// at most one of them, as its subpath.
	if len(p.licensedDirs) == 1 {
		url += "#" + p.licensedDirs[0]
	}
	return cdx.Component{
		BOMRef: url, Type: cdx.ComponentTypeLibrary, Name: p.path, Version: p.version, PackageURL: url,
		Description: p.scopeNote(), Licenses: licenceChoices(p.licences),
	}
}

func licenceChoices(ids []string) *cdx.Licenses {
	var choices cdx.Licenses
	for _, id := range slices.Compact(slices.Sorted(slices.Values(ids))) {
		choices = append(choices, cdx.LicenseChoice{License: &cdx.License{ID: id}})
	}
	return &choices
}
