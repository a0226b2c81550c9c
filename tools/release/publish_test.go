package main

import (
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
)

var withPublish = flag.Bool("publish", false, "also test publish.sh (needs a registry, Buildah, cosign and Helm)")

var (
	scriptStep   = regexp.MustCompile(`(?m)^step_(\w+)\(\)`)
	workflowStep = regexp.MustCompile(`(?m)run: .*tools/release/publish\.sh (\w+)$`)
	guideApt     = regexp.MustCompile("(?s)# The apt repository.*?```\n(.*?)```")
)

// steps returns the steps of publish.sh that a file names, in their order.
func steps(t *testing.T, path string, pattern *regexp.Regexp) (names []string) {
	for _, match := range pattern.FindAllSubmatch(readFile(t, path), -1) {
		names = append(names, string(match[1]))
	}
	return names
}

func TestWorkflowRunsEveryStep(t *testing.T) {
	got, want := steps(t, "../../.github/workflows/release.yml", workflowStep), steps(t, "publish.sh", scriptStep)
	if len(want) == 0 || !slices.Equal(got, want) {
		t.Errorf("the workflow runs the steps %v, want %v", got, want)
	}
}

// TestPublish publishes three releases to a real registry and to a stand-in for GitHub, and verifies them as a user.
func TestPublish(t *testing.T) {
	if !*withPublish {
		t.Skip("run make test-packages PACKAGES_FLAGS=-publish")
	}
	p := newPublisher(t)
	all := steps(t, "publish.sh", scriptStep)
	p.prepare("1.0.0")
	p.checkFailuresPublishNothing()
	p.publish(all...)
	p.checkFiles()
	p.checkImages()
	p.checkChart()

	const snapshot = `find github registry -type f -printf '%p %T@\n' | sort`
	before := p.run(snapshot)
	p.publish(all...)
	if after := p.run(snapshot); after != before {
		t.Errorf("a repeated run has changed the published files from:\n%s\nto:\n%s", before, after)
	}
	p.checkOtherBuildIsRefused()

	for _, version := range []string{"1.1.0-rc.1", "1.0.1"} {
		p.prepare(version)
		p.publish("check", "sign", "apt", "github")
		p.checkAptOffersOnlyStableVersions(version)
	}
	p.checkAptInstalls()
	p.checkTamperingIsRefused()
}

// publisher runs publish.sh in a copy of the parts of the repository that it reads.
type publisher struct {
	t       *testing.T
	dir     string
	env     []string
	url     string   // of the releases on the stand-in for GitHub
	majors  []string // the versions of PostgreSQL that get an image
	machine *machine // the user's, for apt
}

// fakeGH stands in for gh release create. The web server serves the directory github.
const fakeGH = `#!/bin/bash -e
mkdir -p "$DIR/github/download"
mkdir "$DIR/github/download/$3"
for argument; do
	[[ $argument != */out/release/* ]] || cp "$argument" "$DIR/github/download/$3"
done
[[ " $* " == *" --prerelease "* ]] || printf %s "$3" >"$DIR/github/latest"
`

// otherArch is the second architecture of the test's releases. Their programs for it are those of this machine.
var otherArch = map[string]string{"amd64": "arm64", "arm64": "amd64"}[runtime.GOARCH]

func newPublisher(t *testing.T) *publisher {
	dir := sandbox(t)
	p := &publisher{t: t, dir: dir, machine: newMachineIn(t, dir+"/machine")}
	mount(t, p.machine.root+"/dev", "--bind", "/dev")
	for _, major := range postgresVersions {
		if len(p.majors) < 2 && findPostgres(major, runtime.GOARCH) != "" {
			p.majors = append(p.majors, fmt.Sprint(major))
		}
	}
	run(t, exec.Command("ip", "link", "set", "lo", "up"))
	// apt resolves even 127.0.0.1 only if the machine has another IPv4 address (AI_ADDRCONFIG).
	run(t, exec.Command("ip", "address", "add", "192.0.2.1/32", "dev", "lo"))
	p.startGitHub()
	repository, err := filepath.Abs("../..")
	must(t, err)
	p.env = []string{
		"DIR=" + dir, "HOME=" + dir, "TMPDIR=" + dir, "PATH=" + dir + "/bin:/opt/kubernetes/bin:" + os.Getenv("PATH"),
		"repository=" + repository, "publish=source/tools/release/publish.sh", "registry=127.0.0.1:5000/owner",
		"arch=" + runtime.GOARCH, "other_arch=" + otherArch, "majors=" + strings.Join(p.majors, " "),

		"RELEASES_URL=" + p.url, "REGISTRY=127.0.0.1:5000/Owner", "POSTGRES_BASE=127.0.0.1:5000/base",
		"VALKEY_BASE=127.0.0.1:5000/base",
		"REGISTRY_USER=user", "REGISTRY_PASSWORD=password", "COSIGN_PASSWORD=secret", "SSL_CERT_FILE=" + dir + "/cert",
		// The sandbox cannot reach Sigstore's transparency log, and cannot create control groups.
		"COSIGN_USE_SIGNING_CONFIG=false", "COSIGN_TLOG_UPLOAD=false", "COSIGN_INSECURE_IGNORE_TLOG=true",
		"BUILDAH_ISOLATION=chroot",
	}
	if _, err := output(p.shell("type apt-ftparchive buildah cosign docker-registry gpg helm openssl")); err != nil {
		t.Skipf("SKIPPED: %v", err)
	}
	p.run(`mkdir bin github source
		(cd "$repository" && cp -r --parents CHANGELOG.md deploy agents/*/Containerfile \
			tools/release/publish.sh "$DIR/source")
		gpg --batch --passphrase '' --quick-generate-key Cairn ed25519 sign never
		cosign generate-key-pair
		cosign generate-key-pair --output-key-prefix other`)
	must(t, os.WriteFile(dir+"/bin/gh", []byte(fakeGH), 0o755))
	p.env = append(p.env, "GPG_KEY="+p.run("gpg --armor --export-secret-keys"), "COSIGN_KEY="+p.run("cat cosign.key"))
	p.startRegistry()
	p.pushBaseImage()
	return p
}

// startGitHub serves the files of releases as GitHub does: latest/download redirects to the latest release, whose files
// redirect to another host.
func (p *publisher) startGitHub() {
	storage := httptest.NewServer(http.FileServer(http.Dir(p.dir + "/github/download")))
	p.t.Cleanup(storage.Close)
	mux := http.NewServeMux()
	mux.HandleFunc("/releases/latest/download/{file}", func(w http.ResponseWriter, r *http.Request) {
		if tag, err := os.ReadFile(p.dir + "/github/latest"); err != nil {
			http.NotFound(w, r)
		} else {
			http.Redirect(w, r, fmt.Sprintf("/releases/download/%s/%s", tag, r.PathValue("file")), http.StatusFound)
		}
	})
	mux.HandleFunc("/releases/download/{file...}", func(w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, storage.URL+"/"+r.PathValue("file")+"?token=1", http.StatusFound)
	})
	server := httptest.NewServer(mux)
	p.t.Cleanup(server.Close)
	p.url = server.URL + "/releases"
}

// startRegistry starts a registry that requires TLS and a password, and logs the user in.
func (p *publisher) startRegistry() {
	p.run(`openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=registry \
			-addext subjectAltName=IP:127.0.0.1
		echo 'user:$2b$04$abcdefghijklmnopqrstuughE8Ev8uGFaUgY2cNEySvxngrb/Jzdm' >htpasswd # bcrypt of "password"
		echo '{version: 0.1, log: {level: error, accesslog: {disabled: true}},
			http: {addr: "127.0.0.1:5000", tls: {certificate: cert, key: key}},
			auth: {htpasswd: {realm: test, path: htpasswd}},
			storage: {filesystem: {rootdirectory: registry}}}' >registry.yaml`)
	start(p.t, p.shell("exec env -i docker-registry serve registry.yaml"))
	await(p.t, func() error {
		_, err := output(p.shell("skopeo login --authfile user/config.json -u user -p password 127.0.0.1:5000"))
		return err
	})
}

// pushBaseImage pushes a stand-in for Debian, whose package manager installs nothing. The test of Kubernetes covers the
// image's PostgreSQL.
func (p *publisher) pushBaseImage() {
	p.run(asUser + `mkdir -p base/{bin,etc/postgresql-common,etc/apt/sources.list.d}
		for program in sh dpkg-deb tar grep ls rm echo true; do
			cp "$(type -P $program)" base/bin
			ldd base/bin/$program | grep -o '/[^ ]*' | xargs cp --parents --target-directory base
		done
		for program in apt-cache apt-get groupadd install useradd; do ln -s echo base/bin/$program; done
		printf 'FROM scratch\nCOPY . /\nENV PATH=/bin\n' >base/Containerfile
		buildah='buildah --root base-store --runroot base-run'
		for a in $arch $other_arch; do
			echo $a >base/base-arch
			$buildah build --platform linux/$a --manifest list base
		done
		$buildah manifest push --all list docker://$POSTGRES_BASE`)
}

// prepare fills out/release with the current release under another version, and for two architectures. Building the
// releases would take minutes. The file /usr/label in each package tells them apart.
func (p *publisher) prepare(version string) {
	deb, built := artifact(p.t, "current", "deb")
	p.env = append(p.env, "TAG=v"+version, "version="+version, "built="+built, "current="+filepath.Dir(deb))
	p.run(`sed -i -E "s/^(version|appVersion):.*/\1: $version/" source/deploy/chart/Chart.yaml
		rm -rf source/out
		mkdir -p source/out/release
		cd source/out/release
		repack() {
			dpkg-deb --raw-extract "$current/$1"_*.deb ../package
			sed -i -e "s/^Version:.*/Version: ${version/-/\~}/" -e "s/^Architecture:.*/Architecture: $2/" \
				../package/DEBIAN/control
			[ $2 = all ] || echo "$version $2" >../package/usr/label
			dpkg-deb -Zzstd -z1 --build ../package "$1_${version}_$2.deb"
			rm -r ../package
		}
		for a in $arch $other_arch; do repack cairn $a; done
		for major in $majors; do repack cairn-postgresql-$major all; done
		for kind in rpm image.tar; do cp "$current/cairn_${built}_$arch.$kind" "cairn_${version}_$arch.$kind"; done`)

	prefix := p.dir + "/source/out/release/cairn_" + version + "_"
	image, err := tarball.ImageFromPath(prefix+runtime.GOARCH+".image.tar", nil)
	must(p.t, err)
	config, err := image.ConfigFile()
	must(p.t, err)
	config.Architecture = otherArch
	image, err = mutate.ConfigFile(image, config)
	must(p.t, err)
	must(p.t, tarball.WriteToFile(prefix+otherArch+".image.tar", name.MustParseReference("cairn:other"), image))
	p.run("cd source/out/release && sha256sum cairn* >SHA256SUMS")
}

func (p *publisher) checkFailuresPublishNothing() {
	p.refuse("TAG=v1.0.1 $publish check", "do not have the version of tag v1.0.1")
	p.refuse("RELEASES_URL=http://127.0.0.1:1 $publish apt", "cannot download") // instead of starting an empty index
	p.refuse("COSIGN_PASSWORD=wrong $publish image", "decryption failed")
	p.refuse(asUser+"skopeo inspect --raw docker://$registry/cairn:1.0.0", "manifest unknown")
}

func (p *publisher) checkFiles() {
	p.run(`mkdir -m 700 downloads
		cd downloads
		export GNUPGHOME=$PWD
		for file in cairn.asc SHA256SUMS SHA256SUMS.asc cairn_1.0.0_$arch.rpm; do
			curl -fsSLO "$RELEASES_URL/download/v1.0.0/$file"
		done
		gpg --import cairn.asc
		gpg --verify SHA256SUMS.asc SHA256SUMS
		sha256sum --check --ignore-missing SHA256SUMS
		echo >>SHA256SUMS`)
	p.refuse("cd downloads && gpg --homedir . --verify SHA256SUMS.asc SHA256SUMS", "BAD signature")
}

func (p *publisher) checkImages() {
	p.checkSignature("cairn:1.0.0")
	p.checkSignature("cairn-valkey:1.0.0")
	for _, arch := range []string{runtime.GOARCH, otherArch} {
		p.expect(inImage("cairn:1.0.0", arch, "chroot . /usr/bin/cairn version"), "cairn ")
		p.expect(inImage("cairn-valkey:1.0.0", arch, "echo $(cat usr/label base-arch)"), "1.0.0 "+arch+" "+arch)
		for _, major := range p.majors {
			script := inImage("cairn-postgres:1.0.0-"+major, arch, "echo $(cat usr/label base-arch)")
			p.expect(script, "1.0.0 "+arch+" "+arch)
		}
	}
	for _, major := range p.majors {
		p.checkSignature("cairn-postgres:1.0.0-" + major)
		p.expect(asUser+"skopeo inspect --config docker://$registry/cairn-postgres:1.0.0-"+major, "POSTGRES="+major)
	}
}

// inImage returns a script that pulls an image, and runs a command in the directory with its files.
func inImage(image, arch, command string) string {
	return fmt.Sprintf(asUser+`buildah='buildah --root user-store --runroot user-run --storage-driver vfs'
		container=$($buildah from --quiet --pull-always --arch %[2]s $registry/%[1]s)
		[ $($buildah inspect --format '{{.OCIv1.Architecture}}' $container) = %[2]s ]
		(cd "$($buildah mount $container)" && %[3]s)
		$buildah rm $container`, image, arch, command)
}

func (p *publisher) checkChart() {
	p.checkSignature("charts/cairn:1.0.0")
	p.run(asUser + "helm pull oci://$registry/charts/cairn --version 1.0.0")
	p.expect(asUser+"helm template test oci://$registry/charts/cairn --version 1.0.0 --set image.registry=$registry",
		"127.0.0.1:5000/owner/cairn")
}

func (p *publisher) checkSignature(name string) {
	p.run(asUser + "cosign verify --key github/download/v1.0.0/cosign.pub $registry/" + name)
	p.refuse(asUser+"cosign verify --key other.pub $registry/"+name, "signature")
}

// checkOtherBuildIsRefused tries to publish other files under the same version.
func (p *publisher) checkOtherBuildIsRefused() {
	p.run(`echo '# changed' >>source/deploy/chart/values.yaml
		cd source/out/release
		echo >>cairn_1.0.0_$arch.rpm
		sha256sum cairn[-_]* >SHA256SUMS`)
	for _, step := range []string{"check", "image", "postgres", "valkey", "chart", "github"} {
		p.refuse("$publish "+step, "is already published")
	}
}

// checkAptOffersOnlyStableVersions adds the repository with the commands of the installation guide.
func (p *publisher) checkAptOffersOnlyStableVersions(published string) {
	commands := string(guideApt.FindSubmatch(readFile(p.t, installPage))[1])
	p.machine.run("rm -f /etc/apt/sources.list /etc/apt/sources.list.d/* /etc/apt/apt.conf.d/*\n" +
		strings.ReplaceAll(commands, "https://github.com/cairndb/cairn/releases", p.url))
	p.updateApt()
	want := map[string]string{"1.1.0-rc.1": "1.0.0", "1.0.1": "1.0.1 1.0.0"}[published]
	if got := p.machine.run("apt-cache madison cairn | cut -d '|' -f 2 | xargs"); got != want {
		p.t.Errorf("after release %s, apt offers the versions %q, want %q", published, got, want)
	}
}

func (p *publisher) updateApt() {
	p.t.Helper()
	if out := p.machine.run("apt-get update 2>&1"); strings.Contains(out, "W: ") {
		p.t.Errorf("apt-get update printed a warning:\n%s", out)
	}
}

// aptInstall skips the index of man pages, which is slow.
const aptInstall = "apt-get install -y --allow-downgrades -o Dpkg::Options::=--no-triggers -o DPkg::NoTriggers=true " +
	"-o DPkg::ConfigurePending=false "

func (p *publisher) checkAptInstalls() {
	m := p.machine
	must(p.t, checkOutput(m.shell(aptInstall+"cairn; cat /usr/label"), "1.0.1 "+runtime.GOARCH))
	must(p.t, checkOutput(m.shell(aptInstall+"cairn=1.0.0; cat /usr/label"), "1.0.0 "+runtime.GOARCH))
	m.run("apt-get download cairn-postgresql-" + p.majors[0])

	m.run("cd /etc/apt/sources.list.d; sed s,latest/download/,download/v1.1.0-rc.1/, cairn.list >candidate.list")
	p.updateApt()
	must(p.t, checkOutput(m.shell(aptInstall+"cairn; cat /usr/label"), "1.1.0-rc.1 "+runtime.GOARCH))
}

// checkTamperingIsRefused changes published files. apt must not use them, and the next release must not sign them.
func (p *publisher) checkTamperingIsRefused() {
	const update = "rm -r /var/lib/apt/lists; apt-get update"
	p.run("printf tampered | dd of=github/download/v1.0.1/cairn_1.0.1_$arch.deb bs=1 seek=500 conv=notrunc")
	p.refuseCommand(p.machine.shell("apt-get download cairn=1.0.1"), "Hash Sum mismatch")

	p.run("sed -i s/Cairn/Other/ github/download/v1.0.1/Packages")
	p.refuseCommand(p.machine.shell(update), "Hash Sum mismatch")
	p.refuse("$publish apt", "Packages does not match InRelease")

	p.run("sed -i s/Cairn/Other/ github/download/v1.0.1/InRelease")
	p.refuseCommand(p.machine.shell(update), "BADSIG")
	p.refuse("$publish apt", "InRelease lacks our signature")
}

// asUser begins a script that has the user's credentials for the registry. publish.sh must log in by other means.
const asUser = "export DOCKER_CONFIG=$DIR/user REGISTRY_AUTH_FILE=$DIR/user/config.json\n"

func (p *publisher) shell(script string) *exec.Cmd {
	cmd := exec.Command("bash", "-euo", "pipefail", "-c", script)
	cmd.Dir, cmd.Env = p.dir, p.env
	return cmd
}

func (p *publisher) run(script string) string {
	p.t.Helper()
	return run(p.t, p.shell(script))
}

func (p *publisher) publish(steps ...string) {
	p.t.Helper()
	for _, step := range steps {
		p.run("$publish " + step)
	}
}

func (p *publisher) expect(script, want string) {
	p.t.Helper()
	must(p.t, checkOutput(p.shell(script), want))
}

func (p *publisher) refuse(script, want string) {
	p.t.Helper()
	p.refuseCommand(p.shell(script), want)
}

// refuseCommand runs a command that must fail with a message that contains want.
func (p *publisher) refuseCommand(cmd *exec.Cmd, want string) {
	p.t.Helper()
	if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), want) {
		p.t.Errorf("%s: got error %v and output %q, want a failure with %q", cmd, err, out, want)
	}
}
