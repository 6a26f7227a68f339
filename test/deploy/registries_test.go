package deploy

import (
	"encoding/json"
	"encoding/xml"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// These tests check what the registries require of a release, without uploading anything.

func TestReleaseForPyPI(t *testing.T) {
	testgroup.Release(t)
	releaseVersion(t)

	shell(t, t.TempDir(), `
		python3 -m venv venv
		venv/bin/pip install --quiet --no-compile 'twine==7.*'
		venv/bin/twine check --strict $RELEASE/concordat_tx-*`, "RELEASE="+*release)
}

func TestReleaseForNpm(t *testing.T) {
	testgroup.Release(t)
	version := releaseVersion(t)

	shell(t, t.TempDir(), `
		tar -xzf $PACKAGE --strip-components 1
		npm pack --dry-run
		node -e '
			const manifest = require("./package.json");
			assert(!manifest.private, "npm refuses a private package");
			assert(manifest.repository.url, "provenance needs the repository");
			for (const file of Object.values(manifest.exports)) fs.accessSync(file);'`,
		"PACKAGE="+filepath.Join(*release, "concordat-"+version+".tgz"))
}

// centralPOM has the elements of a POM that Maven Central requires.
type centralPOM struct {
	Name        string `xml:"name"`
	Description string `xml:"description"`
	URL         string `xml:"url"`
	License     string `xml:"licenses>license>name"`
	LicenseURL  string `xml:"licenses>license>url"`
	Developer   string `xml:"developers>developer>name"`
	SCM         string `xml:"scm>connection"`
	SCMURL      string `xml:"scm>url"`
}

// See https://central.sonatype.org/publish/requirements/.
func TestReleaseForMavenCentral(t *testing.T) {
	testgroup.Release(t)
	version := releaseVersion(t)
	dir := t.TempDir()

	shell(t, dir, `
		jar -xf $RELEASE/concordat-maven-$VERSION.zip
		gpg --dearmor <$RELEASE/maven-signing-key.asc >$GNUPGHOME/trustedkeys.gpg
		cd io/github/concordat-tx

		for file in */$VERSION/*.{pom,jar}; do
			gpgv $file.asc $file
			md5sum --check <<<"$(cat $file.md5)  $file"
			sha1sum --check <<<"$(cat $file.sha1)  $file"
		done
		for module in concordat-core concordat-spring-boot-starter; do
			jar -tf $module/$VERSION/$module-$VERSION-sources.jar | grep '/Concordat.*\.java$'
			jar -tf $module/$VERSION/$module-$VERSION-javadoc.jar | grep '/Concordat.*\.html$'
		done`, "RELEASE="+*release, "VERSION="+version, "GNUPGHOME="+t.TempDir())

	var parent centralPOM
	for _, module := range []string{"concordat-parent", "concordat-core", "concordat-spring-boot-starter"} {
		pom := parent
		pom.Name = "" // the only one of these elements that is not inherited
		text := readFile(t, filepath.Join(dir, "io/github/concordat-tx", module, version, module+"-"+version+".pom"))
		must(t, xml.Unmarshal([]byte(text), &pom))
		if module == "concordat-parent" {
			parent = pom
		}

		for field, value := range reflect.ValueOf(pom).Fields() {
			if value.IsZero() {
				t.Errorf("the POM of %s lacks %s", module, field.Tag.Get("xml"))
			}
		}
	}
}

// The chart is valid, and uses the image of its own version by default.
func TestReleaseChart(t *testing.T) {
	testgroup.Release(t)
	version := releaseVersion(t)

	shell(t, *release, `
		helm lint --strict concordat-chart-$VERSION.tgz
		helm template concordat-chart-$VERSION.tgz | grep -F "image: \"ghcr.io/concordat-tx/concordat:$VERSION\""`, "VERSION="+version)
}

// For each architecture, the image runs the program of the release's archive, as a user who owns the data directory.
func TestReleaseImage(t *testing.T) {
	testgroup.Release(t)
	version := releaseVersion(t)
	dir := t.TempDir()
	shell(t, dir, "tar -xf "+filepath.Join(*release, "concordat-image-"+version+".tar"))

	type descriptor struct{ Digest string }
	blob := func(d descriptor) string { return filepath.Join(dir, "blobs", strings.Replace(d.Digest, ":", "/", 1)) }
	decode := func(path string, into any) { must(t, json.Unmarshal([]byte(readFile(t, path)), into)) }

	var archive, index struct{ Manifests []descriptor }
	decode(filepath.Join(dir, "index.json"), &archive)
	decode(blob(archive.Manifests[0]), &index)

	var architectures []string
	for _, entry := range index.Manifests {
		var manifest struct {
			Config descriptor
			Layers []descriptor
		}
		var image struct {
			Architecture string
			Config       struct {
				User       string
				Entrypoint []string
			}
		}
		decode(blob(entry), &manifest)
		decode(blob(manifest.Config), &image)
		architectures = append(architectures, image.Architecture)

		shell(t, t.TempDir(), `
			tar -xf $LAYER
			tar -xf $ARCHIVE
			cmp .$ENTRYPOINT concordat_*/concordat
			test $(stat -c %a .$ENTRYPOINT) = 755
			ls etc/ssl/certs/ca-certificates.crt usr/share/doc/concordat/{LICENSE,THIRD_PARTY_LICENSES}
			tar --numeric-owner -tvf $LAYER data | grep " ${OWNER/://} "`,
			"LAYER="+blob(manifest.Layers[0]), "ENTRYPOINT="+image.Config.Entrypoint[0], "OWNER="+image.Config.User,
			"ARCHIVE="+filepath.Join(*release, "concordat_"+version+"_linux_"+image.Architecture+".tar.gz"))
	}

	if !slices.Equal(architectures, []string{"amd64", "arm64"}) {
		t.Errorf("the image is for %v", architectures)
	}
}
