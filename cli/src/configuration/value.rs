//! A configured value, and where it comes from.

use super::Key;
use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    File { path: PathBuf, line: usize },
    Variable(String),
    Flag,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) => f.write_str(name),
            Self::Flag => f.write_str("command line"),
        }
    }
}

impl Origin {
    /// Reports a mistake at this place.
    pub fn mistake(&self, message: impl fmt::Display, hint: impl Into<String>) -> Failure {
        Refusal::new(Class::Invalid, Reason::BadConfiguration, format!("{self}: {message}")).hint(hint).into()
    }
}

#[derive(Clone, Debug)]
pub struct Value {
    pub key: &'static Key,
    /// One text, the items of a list, or nothing if the key is unset. A switch is `true` or `false`.
    pub texts: Vec<OsString>,
    pub origin: Origin,
}

impl Value {
    /// Checks what the option's own parser cannot.
    pub fn new(key: &'static Key, mut texts: Vec<OsString>, origin: Origin) -> Result<Self, Failure> {
        if let (true, [text]) = (key.is_switch(), texts.as_mut_slice()) {
            *text = match text.to_string_lossy().to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" | "1" => "true".into(),
                "false" | "no" | "off" | "0" => "false".into(),
                _ => return Err(origin.mistake(format!("{}: {text:?} is not true or false", key.name), "")),
            };
        }
        if key.name == "member.bootstrap" && origin != Origin::Flag && texts == ["true"] {
            let message = "member.bootstrap would create a second cluster whenever the data directory is empty";
            return Err(origin.mistake(message, "remove it, and run `sdm serve --bootstrap` for the first start only"));
        }
        Ok(Self { key, texts, origin })
    }

    /// The command-line arguments that give this value.
    pub fn arguments(&self) -> Vec<OsString> {
        let argument = |text: &OsString| {
            if self.key.is_switch() {
                (text == "true").then(|| self.key.flag().into())
            } else {
                Some([self.key.flag().into(), text.clone()].join("=".as_ref() as &std::ffi::OsStr))
            }
        };
        self.texts.iter().filter_map(argument).collect()
    }

    /// The value for display, with commas between the items of a list.
    pub fn text(&self) -> String {
        self.texts.iter().map(|text| text.to_string_lossy()).collect::<Vec<_>>().join(",")
    }
}
