//! Writes values and tensors as `torch.save` pickles them, in protocol 2.
//!
//! The pickle uses only what `torch.load(weights_only=True)` allows.

use std::collections::HashMap;

use tierkeep::{
    ids::Rank,
    state::{
        dtype::Dtype,
        value::{TensorRef, Value},
    },
};

use super::{output::Output, plan::Plan};
use crate::exit::{FAILED, Failure};

pub(super) fn tensors(plan: &Plan) -> Tensors<'_> {
    plan.outputs.iter().map(|output| (output.path.as_str(), output)).collect()
}

/// How torch names the bytes of a dtype.
enum Storage {
    /// An old typed storage, whose size counts elements.
    Typed(&'static str),
    /// Plain bytes; the tensor carries its dtype.
    Untyped(&'static str),
}

fn storage(dtype: Dtype) -> Option<Storage> {
    use Storage::{Typed, Untyped};
    Some(match dtype {
        Dtype::BOOL => Typed("BoolStorage"),
        Dtype::U8 => Typed("ByteStorage"),
        Dtype::I8 => Typed("CharStorage"),
        Dtype::I16 => Typed("ShortStorage"),
        Dtype::I32 => Typed("IntStorage"),
        Dtype::I64 => Typed("LongStorage"),
        Dtype::F16 => Typed("HalfStorage"),
        Dtype::BF16 => Typed("BFloat16Storage"),
        Dtype::F32 => Typed("FloatStorage"),
        Dtype::F64 => Typed("DoubleStorage"),
        Dtype::C64 => Typed("ComplexFloatStorage"),
        Dtype::C128 => Typed("ComplexDoubleStorage"),
        Dtype::U16 => Untyped("uint16"),
        Dtype::U32 => Untyped("uint32"),
        Dtype::U64 => Untyped("uint64"),
        Dtype::C32 => Untyped("complex32"),
        Dtype::F8_E4M3 => Untyped("float8_e4m3fn"),
        Dtype::F8_E5M2 => Untyped("float8_e5m2"),
        Dtype::F8_E8M0 => Untyped("float8_e8m0fnu"),
        Dtype::F8_E4M3FNUZ => Untyped("float8_e4m3fnuz"),
        Dtype::F8_E5M2FNUZ => Untyped("float8_e5m2fnuz"),
        Dtype::F4 | Dtype::F6_E2M3 | Dtype::F6_E3M2 => return None,
    })
}

pub(super) struct Pickle<'a> {
    bytes: Vec<u8>,
    /// The tensors for the records `archive/data/<index>`. Tied tensors share one.
    stored: Vec<&'a Output>,
    indices: HashMap<&'a (Option<Rank>, String), usize>,
}

/// Tensors by their paths.
pub(super) type Tensors<'a> = HashMap<&'a str, &'a Output>;

impl<'a> Pickle<'a> {
    fn new() -> Self {
        Self { bytes: b"\x80\x02".to_vec(), stored: Vec::new(), indices: HashMap::new() }
    }

    /// A dict from names to tensors.
    pub(super) fn flat(outputs: &[&'a Output]) -> Result<Self, Failure> {
        let mut pickle = Self::new();
        pickle.bytes.extend_from_slice(b"}(");
        for output in outputs {
            pickle.str(&output.name);
            pickle.tensor(output)?;
        }
        pickle.bytes.push(b'u');
        Ok(pickle)
    }

    /// A tree that `plain` has made.
    pub(super) fn nested(tree: &Value, tensors: &Tensors<'a>) -> Result<Self, Failure> {
        let mut pickle = Self::new();
        pickle.value(tree, tensors)?;
        Ok(pickle)
    }

    pub(super) fn finish(mut self) -> (Vec<u8>, Vec<&'a Output>) {
        self.bytes.push(b'.');
        (self.bytes, self.stored)
    }

    fn value(&mut self, value: &Value, tensors: &Tensors<'a>) -> Result<(), Failure> {
        let mut between = |begin: &[u8], items: &mut dyn Iterator<Item = &Value>, end: &[u8]| {
            self.bytes.extend_from_slice(begin);
            for item in items {
                self.value(item, tensors)?;
            }
            self.bytes.extend_from_slice(end);
            Ok::<_, Failure>(())
        };
        match value {
            Value::List(items) => between(b"](", &mut items.iter(), b"e")?,
            Value::Tuple(items) => between(b"(", &mut items.iter(), b"t")?,
            Value::Set(items) => between(b"cbuiltins\nset\n(](", &mut items.iter(), b"etR")?,
            Value::Dict(entries) => between(b"}(", &mut flat(entries), b"u")?,
            Value::OrderedDict(entries) => {
                between(b"ccollections\nOrderedDict\n)R(", &mut flat(entries), b"u")?
            }
            Value::Counter(entries) => {
                between(b"ccollections\nCounter\n(}(", &mut flat(entries), b"utR")?
            }
            Value::Complex(a, b) => {
                between(b"cbuiltins\ncomplex\n(", &mut [*a, *b].map(Value::Float).iter(), b"tR")?
            }
            Value::Bytes(bytes) => {
                let arguments = [bytes.iter().copied().map(char::from).collect(), "latin1".into()];
                between(b"c_codecs\nencode\n(", &mut arguments.map(Value::Str).iter(), b"tR")?;
            }
            Value::TorchSize(dims) => {
                let dims: Vec<Value> = dims.iter().copied().map(Value::Int).collect();
                between(b"ctorch\nSize\n((", &mut dims.iter(), b"ttR")?;
            }
            Value::TorchDevice(name) => {
                between(b"ctorch\ndevice\n(", &mut [Value::Str(name.clone())].iter(), b"tR")?
            }
            Value::TorchDtype(name) if name.chars().all(|c| c.is_alphanumeric() || c == '_') => {
                self.global("torch", name)
            }
            Value::None => self.bytes.push(b'N'),
            Value::Bool(is_true) => self.bytes.push(if *is_true { 0x88 } else { 0x89 }),
            Value::Int(n) => self.bytes.extend([0x8a, 8].into_iter().chain(n.to_le_bytes())),
            Value::BigInt(n) if n.text().len() < 500 => self.big_int(n.text()),
            Value::Float(bits) => self.bytes.extend([b'G'].into_iter().chain(bits.to_be_bytes())),
            Value::Str(text) => self.str(text),
            Value::SurrogateStr(text) => self.str(text.bytes()),
            Value::Tensor(TensorRef { name, .. }) if tensors.contains_key(&**name) => {
                self.tensor(tensors[&**name])?
            }
            _ => {
                let why = format!("torch.load cannot read the value {:.80}", format!("{value:?}"));
                return Err(Failure::own(
                    FAILED,
                    why,
                    "use --include to export only the parts of the checkpoint that you need",
                ));
            }
        }
        Ok(())
    }

    /// `text` is hexadecimal. A pickle has the two's complement, little-endian.
    fn big_int(&mut self, text: &str) {
        let digits: Vec<u32> = text.chars().rev().map_while(|c| c.to_digit(16)).collect();
        let bytes = digits.chunks(2).map(|pair| (pair[0] + 16 * pair.get(1).unwrap_or(&0)) as u8);
        let mut bytes: Vec<u8> = bytes.chain([0]).collect();
        if text.starts_with('-') {
            let mut carry = true;
            for byte in &mut bytes {
                (*byte, carry) = (!*byte).overflowing_add(u8::from(carry));
            }
        }
        self.bytes.extend([0x8a, bytes.len() as u8].into_iter().chain(bytes));
    }

    fn tensor(&mut self, entry: &'a Output) -> Result<(), Failure> {
        let Some(storage) = storage(entry.dtype) else {
            return Err(Failure::own(
                FAILED,
                format!("{} is {}, which torch does not have", entry.name, entry.dtype),
                "export to .safetensors, or select other tensors with --include",
            ));
        };
        let index = *self.indices.entry(&entry.stored).or_insert_with(|| {
            self.stored.push(entry);
            self.stored.len() - 1
        });
        let (rebuild, (module, class), size) = match storage {
            Storage::Typed(class) => {
                let element = u64::from(entry.dtype.bits() / 8).max(1);
                ("_rebuild_tensor_v2", ("torch", class), entry.bytes / element)
            }
            Storage::Untyped(_) => {
                ("_rebuild_tensor_v3", ("torch.storage", "UntypedStorage"), entry.bytes)
            }
        };
        self.global("torch._utils", rebuild);
        self.bytes.extend_from_slice(b"((");
        self.str("storage");
        self.global(module, class);
        self.str(index.to_string());
        self.str("cpu");
        self.int(size);
        self.bytes.extend_from_slice(b"tQ"); // The storage is the persistent id.
        self.int(0);
        self.ints(&entry.shape);
        self.ints(&strides(&entry.shape));
        self.bytes.push(0x89); // requires_grad: False
        self.global("collections", "OrderedDict");
        self.bytes.extend_from_slice(b")R");
        if let Storage::Untyped(dtype) = storage {
            self.global("torch", dtype);
        }
        self.bytes.extend_from_slice(b"tR");
        Ok(())
    }

    fn str(&mut self, text: impl AsRef<[u8]>) {
        let text = text.as_ref();
        self.bytes.push(b'X');
        // Always fits, because the plain values of a rank have less than 2 GiB.
        let len = u32::try_from(text.len()).unwrap_or(u32::MAX);
        self.bytes.extend_from_slice(&len.to_le_bytes());
        self.bytes.extend_from_slice(text);
    }

    fn global(&mut self, module: &str, name: &str) {
        self.bytes.extend_from_slice(format!("c{module}\n{name}\n").as_bytes());
    }

    fn int(&mut self, n: u64) {
        if let Ok(small) = i32::try_from(n) {
            self.bytes.push(b'J');
            self.bytes.extend_from_slice(&small.to_le_bytes());
        } else {
            // Little-endian two's complement: the ninth byte keeps it positive.
            self.bytes.extend_from_slice(&[0x8a, 9]);
            self.bytes.extend_from_slice(&n.to_le_bytes());
            self.bytes.push(0);
        }
    }

    fn ints(&mut self, numbers: &[u64]) {
        self.bytes.push(b'(');
        for n in numbers {
            self.int(*n);
        }
        self.bytes.push(b't');
    }
}

fn flat(entries: &[(Value, Value)]) -> impl Iterator<Item = &Value> {
    entries.iter().flat_map(|(key, value)| [key, value])
}

/// Row-major strides in elements. A dimension of 0 counts as 1, as in torch.
fn strides(shape: &[u64]) -> Vec<u64> {
    let mut strides = vec![1_u64; shape.len()];
    for dim in (1..shape.len()).rev() {
        strides[dim - 1] = strides[dim].saturating_mul(shape[dim].max(1));
    }
    strides
}
