//! An agent that knows trainers by a token, as on Kubernetes: by namespace and service account.

use std::{path::Path, sync::Arc, time::Duration};

use crate::common::{self, Model, SMALL, close, ram, settings, wait};
use tierkeep::{
    Error, ErrorKind,
    agent::server::{AgentServer, Identify, Settings, Shares, Tenancy, Tenant},
    checkpointer::Checkpointer,
    config::Config,
    persist::save::Level,
    tier::TierKind,
};

/// Takes a token by its word: what a signature proves is tried where signatures are.
#[derive(Debug)]
struct Credulous;

impl Identify for Credulous {
    fn identify(&self, token: &str) -> tierkeep::Result<Tenant> {
        let parts = token.split_once('/');
        let (namespace, account) =
            parts.ok_or_else(|| Error::Fenced { why: "nobody's token".into() })?;
        Tenant::new(namespace, account)
    }
}

struct Agent {
    host: Option<Arc<AgentServer>>,
    ram: tempfile::TempDir,
    disk: tempfile::TempDir,
}

impl Agent {
    fn new() -> Self {
        // By a name that a tenant could give.
        let disk = tempfile::Builder::new().prefix("disk-").tempdir().unwrap();
        let ram = ram();
        let host = Some(Self::start(&ram, &disk));
        Self { host, ram, disk }
    }

    fn start(ram: &tempfile::TempDir, disk: &tempfile::TempDir) -> Arc<AgentServer> {
        let tenancy = Tenancy { disk_dir: disk.path().into(), identify: Arc::new(Credulous) };
        let buckets = vec![format!("file://{}/bucket/{{namespace}}", disk.path().display())];
        let settings = Settings { tenancy: Some(tenancy), buckets, ..settings(ram.path()) };
        let (host, listener) = AgentServer::open(settings).unwrap();
        let serving = host.clone();
        std::thread::spawn(move || serving.serve(&listener).unwrap());
        host
    }

    /// Another process would take its place: its locks go with the last who holds it.
    fn upgrade(&mut self) {
        self.end();
        self.host = Some(Self::start(&self.ram, &self.disk));
    }

    fn host(&self) -> &AgentServer {
        self.host.as_deref().unwrap()
    }

    fn end(&mut self) {
        if let Some(host) = self.host.take() {
            host.end();
        }
    }

    /// A trainer with this token.
    fn open(&self, token: &str, destination: &str) -> tierkeep::Result<Checkpointer> {
        self.open_with(token, self.config(destination))
    }

    fn open_with(&self, token: &str, config: Config) -> tierkeep::Result<Checkpointer> {
        let file = self.ram.path().join(token.replace('/', "-"));
        std::fs::write(&file, format!("{token}\n")).unwrap();
        Checkpointer::open(Config { token_file: Some(file), ..config })
    }

    fn config(&self, destination: &str) -> Config {
        let agent = Some(self.ram.path().join("agent.sock"));
        let mut config = Config::new(Path::new(destination)).unwrap();
        config.lock_wait = Duration::from_secs(2);
        Config { agent, token_file: None, disk_every: 1 << 20, ..config }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.end();
    }
}

/// An agent with a limit of one and a half times what one run of a small model takes.
fn agent_with_share(limit: impl Fn(&mut Shares, u64)) -> Agent {
    let agent = Agent::new();
    let config = Config { disk_every: 1, ..agent.config("/runs/gpt") };
    let ckpt = agent.open_with("team-a/trainer", config).unwrap();
    assert_eq!(resume(&ckpt), 0);
    wait(&Model::at(0, &SMALL, 1).save(&ckpt, 1).unwrap(), Level::Disk);
    let one = agent.host().memory().unwrap().0;
    close(&ckpt);
    drop(agent);
    let agent = Agent::new();
    let mut shares = Shares::default();
    limit(&mut shares, one * 3 / 2);
    agent.host().limit(shares);
    agent
}

/// The step that it goes on from.
fn resume(ckpt: &Checkpointer) -> u64 {
    common::resume(ckpt, &SMALL).unwrap()
}

fn save(ckpt: &Checkpointer, step: u64) {
    wait(&Model::at(0, &SMALL, step).save(ckpt, step).unwrap(), Level::Ram);
}

#[test]
fn same_run_name_in_two_namespaces_gives_separate_runs() {
    let agent = Agent::new();
    // The same user, the same name.
    for (token, step) in [("team-a/trainer", 7), ("team-b/trainer", 3), ("team-a/eval", 5)] {
        let ckpt = agent.open(token, "/runs/gpt").unwrap();
        assert_eq!(resume(&ckpt), 0, "{token} sees what is another's");
        save(&ckpt, step);
        close(&ckpt);
    }
    for (token, step) in [("team-a/trainer", 7), ("team-b/trainer", 3), ("team-a/eval", 5)] {
        let ckpt = agent.open(token, "/runs/gpt").unwrap();
        assert_eq!(resume(&ckpt), step, "{token}");
        close(&ckpt);
        assert!(agent.disk.path().join(token).join("runs/gpt").is_dir(), "{token}");
    }
    // By the path where it really is, it is not to be had either.
    let real = agent.disk.path().join("team-a/trainer/runs/gpt");
    let ckpt = agent.open("team-b/trainer", real.to_str().unwrap()).unwrap();
    assert_eq!(resume(&ckpt), 0);
    close(&ckpt);
}

#[test]
fn client_without_a_valid_token_is_rejected() {
    let agent = Agent::new();
    let refused = |opened: tierkeep::Result<Checkpointer>| opened.map(drop).unwrap_err();
    let e = refused(Checkpointer::open(agent.config("/runs/gpt")));
    assert_eq!(e.kind(), ErrorKind::Invalid);
    assert!(e.chain().contains("TIERKEEP_TOKEN_FILE"), "{}", e.chain());
    let e = refused(agent.open("nobody", "/runs/gpt"));
    assert!(e.chain().contains("nobody's token"), "{}", e.chain());
    let e = refused(agent.open("../team-a", "/runs/gpt"));
    assert!(e.chain().contains("not a valid name of a namespace"), "{}", e.chain());
    let e = refused(agent.open("team-b/trainer", "/runs/../../../team-a/trainer/gpt"));
    assert!(e.chain().contains("not allowed for team-b/trainer"), "{}", e.chain());
    let nowhere = Some("/nowhere/token".into());
    let e = refused(Checkpointer::open(Config { token_file: nowhere, ..agent.config("/gpt") }));
    assert!(e.chain().contains("/nowhere/token"), "{}", e.chain());
    assert!(!agent.disk.path().join("team-a").exists());
}

#[test]
fn namespace_cannot_access_the_bucket_of_another() {
    let agent = Agent::new();
    let url =
        |namespace: &str| format!("file://{}/bucket/{namespace}/gpt", agent.disk.path().display());
    let ckpt = agent.open("team-a/trainer", &url("team-a")).unwrap();
    assert_eq!(resume(&ckpt), 0);
    wait(&Model::at(0, &SMALL, 4).save(&ckpt, 4).unwrap(), Level::Object);
    close(&ckpt);
    let e = agent.open("team-b/trainer", &url("team-a")).map(drop).unwrap_err();
    assert!(e.chain().contains("bucket/team-b"), "{}", e.chain());
    // The namespace is whose it is, not the account.
    let ckpt = agent.open("team-a/eval", &url("team-a")).unwrap();
    assert_eq!(resume(&ckpt), 4);
    close(&ckpt);
}

#[test]
fn tenant_checkpoints_in_ram_survive_an_upgrade_and_stay_private() {
    let mut agent = Agent::new();
    let ckpt = agent.open("team-a/trainer", "/runs/gpt").unwrap();
    assert_eq!(resume(&ckpt), 0);
    // No number that this disk is for.
    let step = ckpt.config().disk_every + 1;
    wait(&Model::at(0, &SMALL, step).save(&ckpt, step).unwrap(), Level::Ram);
    close(&ckpt);
    agent.upgrade();
    let ckpt = agent.open("team-b/trainer", "/runs/gpt").unwrap();
    assert_eq!(resume(&ckpt), 0);
    close(&ckpt);
    let ckpt = agent.open("team-a/trainer", "/runs/gpt").unwrap();
    assert_eq!(resume(&ckpt), step);
    close(&ckpt);
}

/// What a rank records is a link whose text is its own: nobody is led by it to what is another's.
#[test]
fn tenant_cannot_reach_foreign_files_by_putting_their_path_in_run_metadata() {
    let agent = Agent::new();
    let secret = agent.disk.path().join("secret");
    std::fs::write(&secret, "another's").unwrap();
    let mut config = agent.config("/runs/gpt");
    let token = agent.ram.path().join("token");
    std::fs::write(&token, "team-b/trainer").unwrap();
    (config.token_file, config.world, config.savers) = (Some(token), 2, vec![0, 1]);
    let ckpt = Checkpointer::open(config).unwrap();
    assert_eq!(resume(&ckpt), 0);
    let agreed = ckpt.agree_on_init(secret.to_str().unwrap()).unwrap();
    assert_eq!(agreed, secret.to_str().unwrap(), "the decision itself is as it was said");
    let run = agent.disk.path().join("team-b/trainer/runs/gpt");
    let links: Vec<_> = common::files(&run.join("_decisions"));
    let link = links.iter().find(|path| path.ends_with("init")).expect("it was recorded");
    let name = format!("_decisions/{}", link.display());
    assert!(std::fs::metadata(run.join(&name)).is_err(), "{name} leads somewhere");
    let tiers = ckpt.tiers();
    let disk = tiers.iter().find(|tier| tier.kind() == TierKind::Disk).unwrap();
    let e = disk.open(&name).map(drop).unwrap_err();
    assert!(e.is_not_found(), "{}", e.chain());
    close(&ckpt);
}

#[test]
fn namespace_memory_quota_is_enforced_without_affecting_others() {
    let agent = agent_with_share(|shares, bytes| shares.user_bytes_max = Some(bytes));
    let first = agent.open("team-a/trainer", "/runs/gpt").unwrap();
    assert_eq!(resume(&first), 0);
    save(&first, 1);
    let second = agent.open("team-a/eval", "/runs/other").unwrap();
    assert_eq!(resume(&second), 0);
    let refused = Model::at(0, &SMALL, 1).save(&second, 1).unwrap();
    let why = refused.poll(Level::Ram, false, Duration::from_secs(30)).unwrap_err().chain();
    assert!(why.contains("namespace team-a would use"), "{why}");
    assert!(why.contains("user_bytes_max of its agent"), "{why}");
    let other = agent.open("team-b/trainer", "/runs/gpt").unwrap();
    assert_eq!(resume(&other), 0);
    save(&other, 1);
    let shares = agent.host().shares(TierKind::Ram);
    let of = |owner: &str| {
        let share = shares.iter().find(|share| share.owner == owner);
        let share = share.unwrap_or_else(|| panic!("no {owner} in {shares:?}"));
        assert!(share.bytes <= share.bytes_max, "{share:?}");
        share.bytes
    };
    assert!(of("namespace team-a") > 40_000);
    assert!(of("namespace team-b") > 40_000);
    [first, second, other].iter().for_each(close);
}

#[test]
fn namespace_disk_quota_is_enforced_without_affecting_others() {
    let agent = agent_with_share(|shares, bytes| shares.user_disk_bytes_max = Some(bytes));
    let open = |token, run| {
        let config = Config { disk_every: 1, ..agent.config(run) };
        let ckpt = agent.open_with(token, config).unwrap();
        assert_eq!(resume(&ckpt), 0);
        ckpt
    };
    let save = |ckpt: &Checkpointer| {
        let save = Model::at(0, &SMALL, 1).save(ckpt, 1).unwrap();
        save.poll(Level::Disk, false, Duration::from_secs(30)).map_err(|e| e.chain())
    };
    let first = open("team-a/trainer", "/runs/gpt");
    assert_eq!(save(&first), Ok(true));
    close(&first); // Its memory is free again.
    let second = open("team-a/eval", "/runs/other");
    let why = save(&second).unwrap_err();
    assert!(why.contains("user_disk_bytes_max of its agent"), "{why}");
    let other = open("team-b/trainer", "/runs/gpt");
    assert_eq!(save(&other), Ok(true));
    // The room is there again when its owner deletes what is old.
    tierkeep::testing::folders::remove(agent.disk.path().join("team-a/trainer/runs/gpt")).unwrap();
    let again = Model::at(0, &SMALL, 2).save(&second, 2).unwrap();
    wait(&again, Level::Disk);
    [second, other].iter().for_each(close);
}

#[test]
fn agent_changes_only_the_files_of_the_clients_rank_within_its_quota() {
    let agent = Agent::new();
    let shares = Shares { user_disk_bytes_max: Some(1 << 20), ..Shares::default() };
    agent.host().limit(shares);
    let ckpt = agent.open("team-a/trainer", "/runs/gpt").unwrap();
    assert_eq!(resume(&ckpt), 0);
    let files = ckpt.agent_files().unwrap();
    let run = agent.disk.path().join("team-a/trainer/runs/gpt");
    let refused = |done: tierkeep::Result<()>, why: &str| {
        let text = done.unwrap_err().chain();
        assert!(text.contains(why), "{text}");
    };
    for name in ["_files/0/chunks/ab", "_files/0/1-0-5-ab.json"] {
        refused(files.create(name, b"").map(drop), "no content");
        refused(files.create(name, &vec![1; 1 << 20]).map(drop), "quota");
        files.create(name, b"x").unwrap();
        assert_eq!(std::fs::read(run.join(name)).unwrap(), b"x");
        files.delete(name).unwrap();
        assert!(!run.join(name).exists());
    }
    let absolute = run.join("ab").display().to_string();
    let invalid =
        ["", &absolute, "../ab", "_files/0/../ab.json", "_files/0/chunks/", "_files/0/chunks/%2e"];
    let foreign =
        ["attempts/00000001.json", "_files/1/chunks/ab", "_files/0/chunks/a/b", "_files/reset-9"];
    for name in invalid.into_iter().chain(foreign) {
        refused(files.create(name, b"x").map(drop), "does not allow");
        refused(files.delete(name), "does not allow");
    }
    for name in invalid {
        refused(files.open(name).map(drop), "does not allow");
    }
    std::fs::File::create(run.join("large")).unwrap().set_len(17 << 20).unwrap();
    refused(files.open("large").map(drop), "the agent's limit");
    close(&ckpt);
}
