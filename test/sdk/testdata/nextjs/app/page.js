import { placeOrder } from "./actions.js";

export default function Page() {
  return <form action={placeOrder} />;
}
